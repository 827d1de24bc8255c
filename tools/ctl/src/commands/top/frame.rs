//! A frame as lines: what fits, and what is worth a look first.

use super::view::{ShardRow, TopView};
use crate::colour::Tone;
use crate::commands::status::bytes;
use crate::output::toned;

fn number(number: Option<u64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

/// At most `height` lines. Shards are the many: those that have trouble come first when there is no room for all.
pub(super) fn lines(view: &TopView, height: usize) -> Vec<String> {
    let mut lines = vec![headline(view)];
    if let Some(problem) = &view.problem {
        let first = problem.lines().next().unwrap_or_default();
        lines.push(Tone::Warning.paint(first));
    }
    for table in [nodes(view), jobs(view)].into_iter().flatten() {
        lines.push(String::new());
        lines.extend(table.lines().map(str::to_owned));
    }
    // A blank line, the head, and one that says how many are left out.
    let room = height.saturating_sub(lines.len() + 3);
    let mut rows: Vec<&ShardRow> = view.shards.iter().collect();
    let left = rows.len().saturating_sub(room);
    if left > 0 {
        rows.sort_by_key(|shard| (shard.leader.is_some(), shard.trouble.is_empty(), shard.id));
        rows.truncate(room);
    }
    lines.push(String::new());
    lines.extend(shards(&rows).lines().map(str::to_owned));
    if left > 0 {
        lines.push(format!("and {left} more shards: `evershardctl shard list` shows all"));
    }
    lines.truncate(height);
    lines
}

fn headline(view: &TopView) -> String {
    let sum = |of: fn(&super::view::NodeRow) -> Option<u64>| {
        number(view.nodes.iter().filter_map(of).reduce(|a, b| a + b))
    };
    let pushed = view.nodes.iter().filter_map(|node| node.push_bytes_per_s).reduce(|a, b| a + b);
    format!(
        "{}  {}  pushes {}/s, {}/s  pulls {}/s, {} rows/s",
        view.cluster,
        view.health,
        sum(|node| node.pushes_per_s),
        pushed.map_or_else(|| "-".to_owned(), bytes),
        sum(|node| node.pulls_per_s),
        sum(|node| node.rows_pulled_per_s),
    )
}

fn nodes(view: &TopView) -> Option<String> {
    let rows = view.nodes.iter().map(|node| {
        [
            node.id.to_string(),
            node.address.clone(),
            node.state.clone(),
            node.leads.to_string(),
            number(node.pushes_per_s),
            number(node.pulls_per_s),
            number(node.rows_pulled_per_s),
            node.disk_free_bytes.map_or_else(|| "-".to_owned(), bytes),
        ]
    });
    let head = ["node", "address", "state", "leads", "pushes/s", "pulls/s", "rows pulled/s", "disk free"];
    let tone = |title: &str, text: &str| if title == "state" { Tone::of_state(text) } else { Tone::Plain };
    Some(toned(head, rows, tone).trim_fmt())
}

fn jobs(view: &TopView) -> Option<String> {
    let rows = view.jobs.iter().map(|job| {
        [
            job.name.clone(),
            job.mode.clone(),
            job.state.to_owned(),
            job.workers.clone(),
            number(job.slowest),
            number(job.fastest),
            job.steps_per_s.map_or_else(|| "-".to_owned(), |steps| format!("{steps:.1}")),
            job.position.map_or_else(|| "-".to_owned(), |position| position.to_string()),
        ]
    });
    let head = ["job", "mode", "state", "workers", "slowest clock", "fastest", "steps/s", "run"];
    let tone = |title: &str, text: &str| if title == "state" { Tone::of_state(text) } else { Tone::Plain };
    (!view.jobs.is_empty()).then(|| toned(head, rows, tone).trim_fmt())
}

fn shards(shards: &[&ShardRow]) -> String {
    let rows = shards.iter().map(|shard| {
        [
            shard.id.to_string(),
            number(shard.leader),
            number(shard.term),
            number(shard.entries_per_s),
            number(shard.lag),
            number(shard.unflushed),
            shard.trouble.join(", "),
        ]
    });
    let head = ["shard", "leader", "term", "entries/s", "lag", "unflushed", "not following"];
    let tone = |title: &str, text: &str| match title {
        "leader" if text == "-" => Tone::Bad,
        "not following" => Tone::of_replicas(text),
        _ => Tone::Plain,
    };
    toned(head, rows, tone).trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(count: u32) -> TopView {
        let shard = |id| ShardRow {
            id,
            leader: (id != 30).then_some(1),
            term: Some(5),
            entries_per_s: Some(100),
            lag: Some(0),
            unflushed: Some(7),
            trouble: if id == 20 { vec!["2 unreachable".to_owned()] } else { Vec::new() },
        };
        TopView {
            cluster: "c-1".to_owned(),
            nodes: Vec::new(),
            shards: (0..count).map(shard).collect(),
            jobs: Vec::new(),
            problem: None,
            health: "healthy".to_owned(),
        }
    }

    #[test]
    fn all_is_shown_where_there_is_room() {
        let lines = lines(&view(3), usize::MAX);
        assert!(lines[0].starts_with("c-1  healthy"), "{lines:?}");
        assert!(lines.iter().all(|line| !line.contains("more shards")));
        assert_eq!(
            lines.last().unwrap().split_whitespace().collect::<Vec<_>>(),
            ["2", "1", "5", "100", "0", "7"]
        );
    }

    #[test]
    fn shards_in_trouble_come_first_where_there_is_none() {
        for height in 0..40 {
            let lines = lines(&view(40), height);
            assert!(lines.len() <= height, "{height}: {lines:?}");
        }
        let lines = lines(&view(40), 12);
        assert_eq!(lines.len(), 12);
        let at = lines.iter().position(|line| line.contains("SHARD")).unwrap();
        assert!(
            lines[at + 1].trim().starts_with("30") && lines[at + 2].contains("2 unreachable"),
            "{lines:?}"
        );
        assert!(lines[11].starts_with("and "), "{lines:?}");
    }
}
