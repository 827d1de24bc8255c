//! Contexts: made, used, shown and forgotten, each in a process of its own as users do.

use std::path::PathBuf;
use std::process::Output;

use tempfile::TempDir;

use super::{dead, fake, json, program, run, stderr};

struct Home(TempDir);

impl Home {
    fn file(&self) -> PathBuf {
        self.0.path().join("evershard/ctl.toml")
    }

    async fn ctl_with(&self, variables: &[(&str, &str)], args: &[&str]) -> Output {
        let mut command = program();
        command.args(args).env("XDG_CONFIG_HOME", self.0.path()).envs(variables.iter().copied());
        run(command).await
    }

    async fn ctl(&self, args: &[&str]) -> Output {
        let output = self.ctl_with(&[], args).await;
        assert_eq!(output.status.code(), Some(0), "{args:?}: {}", stderr(&output));
        output
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_context_stands_for_endpoints() {
    let (home, node) = (Home(TempDir::new().unwrap()), fake(true, true).await);
    home.ctl(&["context", "set", "near", "--endpoints", &node]).await;
    assert!(
        stderr(&home.ctl(&["context", "set", "far", "--endpoints", &dead()]).await).contains("far is set")
    );
    // The first one is used.
    assert_eq!(json(&home.ctl(&["status", "--output", "json"]).await)["cluster"]["id"], "c-1");
    let far = ["--timeout", "1", "status"];
    assert_eq!(home.ctl_with(&[("EVERSHARD_CONTEXT", "far")], &far).await.status.code(), Some(3));
    let named = home.ctl_with(&[("EVERSHARD_ENDPOINTS", &dead())], &["--context", "near", "status"]).await;
    assert_eq!(named.status.code(), Some(0), "who names a context means it: {}", stderr(&named));
    home.ctl(&["context", "use", "far"]).await;
    assert_eq!(home.ctl_with(&[], &far).await.status.code(), Some(3));
    let listed = json(&home.ctl(&["context", "list", "--output", "json"]).await);
    assert_eq!(
        (&listed["contexts"][0]["name"], &listed["contexts"][0]["current"]),
        (&"far".into(), &true.into())
    );
    assert_eq!(listed["contexts"][1]["endpoints"][0], node);
    home.ctl(&["context", "remove", "far"]).await;
    let shown = json(&home.ctl(&["context", "show", "near", "--output", "json"]).await);
    assert_eq!(shown["settings"]["endpoints"]["value"][0], node);
    assert_eq!(shown["settings"]["endpoints"]["from"], "context");
    assert_eq!(shown["settings"]["timeout"], serde_json::json!({ "value": 30, "from": "default" }));
}

#[tokio::test(flavor = "multi_thread")]
async fn what_makes_no_sense_is_named_and_changes_nothing() {
    let home = Home(TempDir::new().unwrap());
    home.ctl(&["context", "set", "a", "--timeout", "5"]).await;
    let before = std::fs::read_to_string(home.file()).unwrap();
    for (args, expected) in [
        (&["context", "use", "b"][..], "there are: a"),
        (&["context", "remove", "b"], "there are: a"),
        (&["context", "set", "b"], "--endpoints"),
        (&["context", "set", "b c", "--timeout", "5"], "b c"),
        (&["context", "set", "b", "--endpoints", "localhost:7400"], "localhost:7400"),
        (&["--context", "b", "status"], "there are: a"),
    ] {
        let output = home.ctl_with(&[], args).await;
        assert_eq!(output.status.code(), Some(2), "{args:?}: {}", stderr(&output));
        assert!(stderr(&output).contains(expected), "{args:?}: {}", stderr(&output));
    }
    assert_eq!(std::fs::read_to_string(home.file()).unwrap(), before);
    std::fs::write(home.file(), format!("{before}endpoint = 'http://a:1'\n")).unwrap();
    let misspelt = home.ctl_with(&[], &["status"]).await;
    assert_eq!(misspelt.status.code(), Some(2));
    assert!(
        stderr(&misspelt).contains("`endpoint`") && stderr(&misspelt).contains("ctl.toml"),
        "{}",
        stderr(&misspelt)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn using_a_context_names_the_variables_that_override_it() {
    let (home, node) = (Home(TempDir::new().unwrap()), dead());
    home.ctl(&["context", "set", "a", "--endpoints", &node, "--namespace", "ads"]).await;
    let shown = json(&home.ctl(&["context", "show", "--output", "json"]).await);
    assert_eq!(shown["settings"]["namespace"]["value"], "ads");
    for (key, same) in
        [("EVERSHARD_ENDPOINTS", &*node), ("EVERSHARD_NAMESPACE", "ads"), ("EVERSHARD_CONTEXT", "a")]
    {
        for value in [same, "", "other"] {
            let said = stderr(&home.ctl_with(&[(key, value)], &["context", "use", "a"]).await);
            assert_eq!(said.contains(key), value == "other", "{key}={value}: {said}");
        }
    }
}
