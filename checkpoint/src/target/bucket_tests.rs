//! Targets in a real bucket, over HTTP and with signatures: all that is done with them; what fails in passing is not noticed; what goes on
//! failing is an error that names the file, and no half checkpoint; and no text has a credential.

use std::assert_matches;
use std::io::Write;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use evershard_test_bucket::{Fault, TestBucket};
use url::Url;

use super::bucket::open;
use super::coding::encode_manifest;
use super::put::create_manifest;
use super::retry::Policy;
use super::*;
use crate::diff::{Compared, Side, diff_table};
use crate::prune::{Keep, PruneOptions, prune};
use crate::testing::{TABLE, content_of, put_rows, rows_of};
use crate::verify::verify;

/// As users have it, but hurried.
const POLICY: Policy = Policy {
    timeout: Duration::from_millis(1500),
    deadline: Duration::from_millis(2000),
    pause: Duration::from_millis(2),
};

fn target_in(bucket: &TestBucket, variables: &[(String, String)]) -> Target {
    target_with(bucket, variables, POLICY)
}

fn target_with(bucket: &TestBucket, variables: &[(String, String)], policy: Policy) -> Target {
    let url = bucket.url("one/model");
    let (store, root) = open(&Url::parse(&url).expect("a URL"), variables, policy).expect("opened");
    let target = Target::open_in(&url, TargetOptions::default(), variables).expect("a target");
    assert_eq!(root, target.root);
    Target { store, ..target }
}

fn target(bucket: &TestBucket) -> Target {
    target_in(bucket, &bucket.environment())
}

/// Makes a checkpoint of rows of these keys and this value.
async fn create(target: &Target, name: &str, keys: u64, value: f32) -> Result<Content, TargetError> {
    let run = put_rows(target, 1, (0..keys).map(|key| (key, [value; 3]))).await?;
    let content = content_of(target, name, keys, vec![run]).await?;
    target.begin(&content.name).await?.finish(&content).await?;
    Ok(content)
}

async fn names(target: &Target) -> Vec<String> {
    let listed = target.list().await.expect("a list");
    listed.into_iter().map(|listed| listed.name.to_string()).collect()
}

fn keep_last(count: usize) -> PruneOptions {
    PruneOptions { keep: Keep::new(count, 0, 0).expect("a rule"), grace: Duration::ZERO }
}

#[tokio::test]
async fn checkpoints_live_in_a_bucket() {
    let bucket = TestBucket::start();
    let target = target(&bucket);
    assert!(names(&target).await.is_empty());
    let first = create(&target, "a", 2000, 1.0).await.expect("a checkpoint");
    let second = create(&target, "b", 2001, 1.5).await.expect("another");
    assert_eq!(names(&target).await, ["a", "b"]);
    assert_eq!(target.get_manifest(&second.name).await.expect("there"), second);
    assert_eq!(rows_of(&target, "b").await.expect("whole"), 2001);
    let found = verify(&target, &second, |_| ()).await;
    assert!(found.is_whole(), "{:?}", found.problems);
    let side = |content| Side { target: &target, content };
    let table = second.tables[0].name.clone();
    let found =
        diff_table(side(&first), side(&second), [&table, &table], 1, &mut || ()).await.expect("compared");
    assert_eq!((found.rows.added, found.rows.removed, found.rows.changed), (1, 0, 2000));
    assert!(found.compared == Compared::Rows && second.tables[0].number == TABLE);
    let done = prune(&target, &keep_last(1), |_| ControlFlow::Continue(())).await.expect("pruned");
    assert_eq!((done.removed.len(), done.files), (1, 1), "{done:?}");
    assert_eq!(names(&target).await, ["b"]);
    assert_eq!(bucket.names("one/model/files").len(), 2, "rows, and the shard metadata");
    assert!(bucket.names("one/model/writing").is_empty() && bucket.names("one/model/pruning").is_empty());
    // A byte that flips there is noticed here.
    let path = bucket.path(&format!("one/model/{}", second.shards[0].links[0].runs[0].file().path()));
    let mut bytes = std::fs::read(&path).expect("the run");
    bytes[100] ^= 1;
    std::fs::write(&path, bytes).expect("written");
    assert!(!verify(&target, &second, |_| ()).await.is_whole());
}

#[tokio::test]
async fn of_two_who_create_one_name_one_does() {
    let bucket = TestBucket::start();
    let target = target(&bucket);
    let mut contents = Vec::new();
    for number in 0..8 {
        let run = put_rows(&target, 1, [(number, [1.0; 3])]).await.expect("put");
        contents.push(content_of(&target, "one", number, vec![run]).await.expect("put"));
    }
    let written = &target;
    let writings = contents.iter().map(|content| async move {
        let bytes = encode_manifest(written, content).await?;
        create_manifest(written, content, bytes).await.map(|()| content)
    });
    let done = futures_util::future::join_all(writings).await;
    let created: Vec<&Content> = done.iter().filter_map(|done| done.as_ref().ok().copied()).collect();
    assert_eq!(created.len(), 1);
    assert_eq!(target.get_manifest(&created[0].name).await.expect("there"), *created[0]);
    for error in done.iter().filter_map(|done| done.as_ref().err()) {
        assert_matches!(error, TargetError::Exists { .. });
    }
}

#[tokio::test]
async fn a_bucket_that_overwrites_is_none_for_checkpoints() {
    let bucket = TestBucket::start();
    let target = target(&bucket);
    bucket.ignore_conditions();
    let error = create(&target, "a", 1, 1.0).await.expect_err("refused");
    assert_matches!(error, TargetError::Unconditional { .. });
    assert!(bucket.names("one/model/writing").is_empty(), "nobody waits for it");
    // Told not to ask for it, there is nothing to rely on either.
    let bucket = TestBucket::start();
    let mut variables = bucket.environment();
    variables.push(("AWS_CONDITIONAL_PUT".into(), "disabled".into()));
    let error = create(&target_in(&bucket, &variables), "a", 1, 1.0).await.expect_err("refused").to_string();
    assert!(error.contains("conditional put is disabled"), "{error}");
}

#[tokio::test]
async fn a_long_file_goes_and_comes_in_parts() {
    let bucket = TestBucket::start();
    // On a busy machine, the mock takes seconds for a part.
    let policy = Policy { timeout: Duration::from_mins(1), deadline: Duration::from_secs(80), ..POLICY };
    let target = target_with(&bucket, &bucket.environment(), policy);
    let long: Vec<u8> = (0..(17_u32 << 20)).map(|at| (at ^ (at >> 11)) as u8).collect();
    let long = Bytes::from(long);
    // Any request of them may fail on the way: the first, a part, the last, and the answer to it.
    bucket.fail("POST", "uploads", Fault::Status(503), 1);
    bucket.fail("PUT", "partNumber=2", Fault::CutUpload, 1);
    bucket.fail("PUT", "partNumber=3", Fault::LostAnswer, 1);
    bucket.fail("POST", "uploadId", Fault::LostAnswer, 1);
    let entry = target.put_state(&long).await.expect("put");
    assert_eq!(bucket.failures(), 4);
    bucket.fail("GET", "files/", Fault::CutAnswer, 2);
    assert!(target.read_state(&entry).await.expect("read") == long);
    assert_eq!(bucket.failures(), 6);
}

/// Everything that a checkpoint asks of a bucket.
const REQUESTS: [(&str, &str); 8] = [
    ("PUT", "/files/"),
    ("PUT", "/writing/"),
    ("PUT", "/manifests/"),
    ("HEAD", "/writing/"),
    ("HEAD", "/manifests/"),
    ("GET", "/files/"),
    ("GET", "list-type"),
    ("POST", "delete"),
];

#[tokio::test]
async fn what_fails_in_passing_is_not_noticed() {
    let faults = [
        Fault::Status(500),
        Fault::Status(503),
        Fault::Status(429),
        Fault::Code(400, "RequestTimeout"),
        Fault::Code(409, "OperationAborted"),
        Fault::CutUpload,
        Fault::CutAnswer,
        Fault::LostAnswer,
        Fault::Silence(Duration::from_secs(5)),
    ];
    let bucket = TestBucket::start();
    let target = target(&bucket);
    for (number, fault) in faults.into_iter().enumerate() {
        bucket.heal();
        let before = bucket.failures();
        for (method, text) in REQUESTS {
            // The reply to HEAD has no code.
            let is_bare = method == "HEAD" && matches!(fault, Fault::Code(..));
            bucket.fail(method, text, if is_bare { Fault::Status(503) } else { fault }, 1);
        }
        let name = format!("c{number}");
        create(&target, &name, 100 + number as u64, 1.0)
            .await
            .unwrap_or_else(|error| panic!("{fault:?}: {error}"));
        assert_eq!(rows_of(&target, &name).await.expect("whole"), 100 + number);
        assert_eq!(bucket.failures() - before, REQUESTS.len(), "{fault:?} did not come about");
    }
    assert_eq!(names(&target).await.len(), faults.len());
}

#[tokio::test]
async fn what_goes_on_failing_leaves_the_previous_checkpoint_the_latest() {
    let bucket = TestBucket::start();
    let target = target(&bucket);
    create(&target, "before", 10, 1.0).await.expect("a checkpoint");
    let faults =
        [Fault::Status(503), Fault::Status(403), Fault::CutUpload, Fault::Silence(Duration::from_secs(5))];
    let mut keys = 20..;
    for fault in faults {
        for (method, text) in [("PUT", "/files/"), ("PUT", "/manifests/")] {
            bucket.fail(method, text, fault, usize::MAX);
            let began = Instant::now();
            let error =
                create(&target, "half", keys.next().expect("one more"), 2.0).await.expect_err("no store");
            assert!(error.is_of_the_store(), "{fault:?}: {error}");
            let (error, folder) = (error.to_string(), text.trim_matches('/'));
            assert!(
                error.starts_with("s3://models/one/model: ") && error.contains(folder),
                "{fault:?}: {error}"
            );
            assert!(began.elapsed() < Duration::from_mins(1), "{fault:?} was waited for");
            assert_eq!(names(&target).await, ["before"], "{fault:?}");
            bucket.heal();
        }
    }
    assert_eq!(rows_of(&target, "before").await.expect("whole"), 10);
    // What was put before it failed is taken up again, or collected once nobody can be at it any more.
    assert!(bucket.names("one/model/files").len() > 2);
    create(&target, "after", 30, 3.0).await.expect("the store is back");
    let held = prune(&target, &keep_last(1), |_| ControlFlow::Continue(())).await.expect("pruned");
    assert_eq!((held.removed.len(), held.files), (1, 0), "who failed may still be at it: {held:?}");
    for mark in bucket.names("one/model/writing") {
        std::fs::remove_file(bucket.path(&format!("one/model/writing/{mark}"))).expect("as if it were old");
    }
    prune(&target, &keep_last(1), |_| ControlFlow::Continue(())).await.expect("pruned");
    assert_eq!((names(&target).await, bucket.names("one/model/files").len()), (vec!["after".to_owned()], 2));
}

#[tokio::test]
async fn a_manifest_whose_answer_is_lost_is_there_once() {
    let bucket = TestBucket::start();
    let target = target(&bucket);
    // Lost each time, and then nobody can look either.
    bucket.fail("PUT", "/manifests/", Fault::LostAnswer, usize::MAX);
    create(&target, "a", 10, 1.0).await.expect("what is there is this one");
    let run = put_rows(&target, 1, [(7, [7.0; 3])]).await.expect("put");
    let content = content_of(&target, "b", 9, vec![run]).await.expect("put");
    let writing = target.begin(&content.name).await.expect("begun");
    bucket.fail("GET", "/manifests/", Fault::Status(500), usize::MAX);
    let error = writing.finish(&content).await.expect_err("unknown");
    assert!(
        matches!(error, TargetError::Unsure { .. }) && error.to_string().contains("checkpoint b"),
        "{error}"
    );
    assert_eq!(bucket.names("one/model/writing").len(), 1, "no prune takes its files meanwhile");
    bucket.heal();
    assert_eq!((names(&target).await.len(), rows_of(&target, "b").await.expect("whole")), (2, 1));
}

#[tokio::test]
async fn errors_name_their_cause() {
    let bucket = TestBucket::start();
    let target = target(&bucket);
    let causes = [
        (400, "ExpiredToken", "have expired"),
        (403, "InvalidAccessKeyId", "are not valid"),
        (403, "AccessDenied", "a permission is missing"),
        (404, "NoSuchBucket", "the bucket does not exist"),
    ];
    for (status, code, words) in causes {
        for method in ["HEAD", "GET", "PUT"] {
            bucket.fail(method, "", Fault::Code(status, code), usize::MAX);
        }
        let name = "a".parse().expect("a name");
        let errors = [
            target.begin(&name).await.expect_err(code),
            target.list().await.expect_err(code),
            target.get_manifest(&name).await.expect_err(code),
        ];
        for error in errors {
            assert!(error.to_string().contains(words) && !error.is_temporary(), "{error}");
        }
        bucket.heal();
    }
}

#[tokio::test]
async fn an_open_target_gets_rotated_keys() {
    let (bucket, file) = (TestBucket::start(), tempfile::NamedTempFile::new().expect("a file"));
    let ([key, secret], mut variables) = (bucket.secrets(), bucket.environment());
    variables.retain(|(name, _)| !name.contains("ACCESS_KEY"));
    variables.push(("AWS_SHARED_CREDENTIALS_FILE".into(), file.path().display().to_string()));
    let rotate = |key: &str| {
        let profile = format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n");
        std::fs::write(&file, profile).expect("written");
    };
    rotate("REVOKED");
    let target = target_in(&bucket, &variables);
    target.list().await.expect_err("the old key");
    rotate(key);
    create(&target, "a", 1, 1.0).await.expect("the new key");
}

#[tokio::test]
async fn no_setting_causes_a_panic() {
    let bucket = TestBucket::start();
    let with = |name: &str, value: &str| {
        let mut variables = bucket.environment();
        variables.retain(|(known, _)| known != name);
        variables.push((name.into(), value.into()));
        Target::open_in(&bucket.url("model"), TargetOptions::default(), &variables)
    };
    let trimmed = with("AWS_ACCESS_KEY_ID", &format!("{}\n", bucket.secrets()[0])).expect("opened");
    trimmed.list().await.expect("the newline is dropped");
    for (name, value) in
        [("AWS_ENDPOINT_URL", "127.0.0.1:1"), ("AWS_SESSION_TOKEN", "a\nb"), ("AWS_REGION", "a\rb")]
    {
        let error = with(name, value).expect_err(name).to_string();
        assert!(error.contains(name), "{error}");
    }
    let panicking: Result<(), _> = trimmed.store.call(|_| async { panic!("a bug of the client") }).await;
    assert!(panicking.is_err_and(|failure| failure.cause == Cause::Other));
}

#[tokio::test]
async fn a_chain_in_cold_storage_is_noticed_with_few_requests() {
    let bucket = TestBucket::start();
    let (target, mut runs) = (target(&bucket), Vec::new());
    for key in 0..40 {
        runs.push(put_rows(&target, 1, [(key, [1.0; 3])]).await.expect("put"));
    }
    let content = content_of(&target, "a", 1, runs).await.expect("put");
    let before = bucket.requests();
    target.check_chains(&content, u64::MAX).await.expect("intact");
    assert!(bucket.requests() - before <= 4, "{} requests", bucket.requests() - before);
    bucket.fail("GET", ".run", Fault::Code(403, "InvalidObjectState"), usize::MAX);
    let error = target.check_chains(&content, u64::MAX).await.expect_err("cold");
    assert!(error.is_damage() && error.to_string().contains("cold storage"), "{error}");
}

#[test]
fn every_cloud_is_known_by_its_name() {
    let variables = [("AZURE_STORAGE_ACCOUNT_NAME", "someone"), ("GOOGLE_SKIP_SIGNATURE", "true")];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    for (url, root) in [("gs://bucket/a/b", "a/b"), ("az://container/a", "a"), ("s3://bucket", "")] {
        let target = Target::open_in(url, TargetOptions::default(), &variables).expect(url);
        assert_eq!((target.root.as_ref(), target.url()), (root, url));
    }
    for url in ["az://container/a", "memory:///a", "http://host/a", "ftp://host/a"] {
        let error = Target::open_in(url, TargetOptions::default(), &[]).expect_err(url).to_string();
        assert!(error.starts_with(&format!("{url} is not a target")), "{error}");
        assert_eq!(error.contains("AZURE_STORAGE_ACCOUNT_NAME"), url.starts_with("az:"), "{error}");
    }
}

/// Takes what is logged.
#[derive(Debug, Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().expect("a log").extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn no_error_and_no_log_has_a_credential() {
    let log = Log::default();
    let (written, writer) = (log.clone(), move || log.clone());
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE).with_writer(writer);
    // The server, which logs what it likes, is on a thread of its own.
    let _logging = tracing::subscriber::set_default(subscriber.finish());
    let bucket = TestBucket::start();
    let mut texts = Vec::new();
    let good = target(&bucket);
    texts.push(format!("{good:?}"));
    for fault in [Fault::Status(500), Fault::Status(403), Fault::LostAnswer] {
        bucket.fail("PUT", "", fault, usize::MAX);
        texts.push(create(&good, "a", 1, 1.0).await.expect_err("refused").to_string());
        bucket.heal();
    }
    // Another secret than the server's, and another key.
    let mut variables = bucket.environment();
    let [_, secret] = bucket.secrets();
    for (name, wrong) in
        [("AWS_SECRET_ACCESS_KEY", "another+Secret/Entirely"), ("AWS_ACCESS_KEY_ID", "AKIDOFNOBODY")]
    {
        let variable = variables.iter_mut().find(|(known, _)| known == name).expect("it is there");
        variable.1 = wrong.into();
        let error = target_in(&bucket, &variables).list().await.expect_err("refused");
        assert!(error.to_string().contains("403"), "{error}");
        texts.push(format!("{error} {error:?}"));
    }
    // Azure has a kind of credential that stands in every request's address.
    let endpoint = variables.iter().find(|(name, _)| name == "AWS_ENDPOINT_URL").expect("there").1.clone();
    let azure = [
        ("AZURE_STORAGE_ACCOUNT_NAME", "someone"),
        ("AZURE_STORAGE_SAS_KEY", "sv=2024-01-01&sig=signed%2BSecret"),
        ("AZURE_ENDPOINT", &endpoint),
        ("AZURE_ALLOW_HTTP", "true"),
    ];
    let azure = azure.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let azure = Target::open_in("az://models/one", TargetOptions::default(), &azure).expect("opened");
    texts.push(format!("{azure:?} {}", azure.list().await.expect_err("another protocol")));
    texts.push(String::from_utf8(written.0.lock().expect("a log").clone()).expect("text"));
    assert!(texts.last().expect("the log").contains("retry"), "something is logged");
    for text in &texts {
        for secret in [
            secret,
            bucket.secrets()[0],
            "another+Secret/Entirely",
            "AKIDOFNOBODY",
            "signed%2BSecret",
            "signed+Secret",
        ] {
            let at = text.find(secret).map(|at| &text[at.saturating_sub(200)..at]);
            assert_eq!(at, None, "{secret} is in a text");
        }
    }
}
