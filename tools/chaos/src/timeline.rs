//! A run as one picture (SVG): who was hit by what and when, what clients got done meanwhile, and what the servers took.
//!
//! Faults that did not count are pale; the mouse over one tells the rest.

use std::collections::BTreeSet;
use std::fmt::Write;

use clap::ValueEnum;

use crate::fault::Fault;
use crate::history::{Record, Sample, ServerSample};

const WIDTH: f64 = 1200.0;
/// Names stand to the left of it.
const LEFT: f64 = 130.0;
const RIGHT: f64 = WIDTH - 20.0;
const LANE: f64 = 22.0;
const CHART: f64 = 70.0;
const GAP: f64 = 16.0;

/// Moments and values, in a colour.
type Line = (String, Vec<(f64, f64)>);

struct Picture {
    body: String,
    /// Where the next part begins.
    top: f64,
    seconds: f64,
}

/// Draws a run of so many seconds, with `servers` and those that left during the run.
pub(crate) fn draw(record: &Record, servers: &[u64], seconds: f64) -> String {
    let sampled = record.samples.iter().flat_map(|sample| sample.servers.keys());
    let hit = record.faults.iter().flat_map(|done| &done.nodes);
    let servers: BTreeSet<u64> = servers.iter().chain(sampled).chain(hit).copied().collect();
    let servers = &Vec::from_iter(servers);
    let mut picture = Picture { body: String::new(), top: GAP, seconds: seconds.max(1.0) };
    picture.legend(record);
    picture.lanes(record, servers);
    let of_clients = |value: fn(&Sample) -> f64| -> Vec<Line> {
        let points = record.samples.iter().map(|sample| (sample.at_s, value(sample)));
        vec![("#335".to_owned(), points.collect())]
    };
    picture.chart("pushes a second", &of_clients(|sample| sample.pushes as f64 / sample.seconds.max(0.1)));
    picture.chart("longest push, ms", &of_clients(|sample| sample.longest_s * 1000.0));
    picture.chart("retries", &of_clients(|sample| sample.retries as f64));
    let of_servers = |value: fn(&ServerSample) -> f64| -> Vec<Line> {
        let line = |server: &u64| {
            let at = |sample: &Sample| Some((sample.at_s, value(sample.servers.get(server)?)));
            (colour(*server, servers.len() as u64), record.samples.iter().filter_map(at).collect())
        };
        servers.iter().map(line).collect()
    };
    picture.chart("memory, MiB", &of_servers(|server| (server.taken.resident_bytes >> 20) as f64));
    picture.chart("disk, MiB", &of_servers(|server| (server.taken.disk_bytes >> 20) as f64));
    picture.chart("descriptors", &of_servers(|server| server.taken.descriptors as f64));
    picture.chart("threads", &of_servers(|server| server.taken.threads as f64));
    picture.chart("shards led", &of_servers(|server| server.leads as f64));
    picture.finish()
}

/// One of so many that are easy to tell apart.
fn colour(number: u64, of: u64) -> String {
    format!("hsl({}, 65%, 45%)", number * 360 / of.max(1) % 360)
}

fn colour_of(fault: Fault) -> String {
    // One more than there are, so that the first and the last differ.
    colour(fault as u64, Fault::value_variants().len() as u64 + 1)
}

impl Picture {
    fn x(&self, at_s: f64) -> f64 {
        LEFT + (RIGHT - LEFT) * (at_s / self.seconds).clamp(0.0, 1.0)
    }

    /// Writing to a string cannot fail.
    fn add(&mut self, element: std::fmt::Arguments<'_>) {
        let _ = self.body.write_fmt(element);
        self.body.push('\n');
    }

    fn name(&mut self, name: &str) {
        let (x, y) = (LEFT - 8.0, self.top + 14.0);
        self.add(format_args!(r#"<text x="{x}" y="{y}" text-anchor="end">{name}</text>"#));
    }

    fn legend(&mut self, record: &Record) {
        let faults: BTreeSet<Fault> = record.faults.iter().map(|done| done.fault).collect();
        let mut x = LEFT;
        for fault in faults {
            if x + 84.0 > WIDTH {
                (x, self.top) = (LEFT, self.top + GAP);
            }
            let (y, colour) = (self.top, colour_of(fault));
            self.add(format_args!(r#"<rect x="{x}" y="{y}" width="10" height="10" fill="{colour}"/>"#));
            self.add(format_args!(r#"<text x="{}" y="{}">{fault}</text>"#, x + 14.0, y + 9.0));
            x += 84.0;
        }
        self.top += GAP + 10.0;
    }

    /// A lane for each server, with the faults that hit it, and a mark for each healing. Beside its name is the colour of its curves.
    fn lanes(&mut self, record: &Record, servers: &[u64]) {
        let top = self.top;
        for server in servers {
            self.name(&format!("server {server}"));
            let (x, y, colour) = (LEFT - 6.0, self.top + 3.0, colour(*server, servers.len() as u64));
            self.add(format_args!(r#"<rect x="{x}" y="{y}" width="4" height="16" fill="{colour}"/>"#));
            for done in record.faults.iter().filter(|done| done.nodes.contains(server)) {
                // One that was never ended went on until the run was over.
                let ends_s = if done.ends_s > 0.0 { done.ends_s } else { self.seconds };
                let (x, y) = (self.x(done.begins_s), self.top + 3.0);
                let width = (self.x(ends_s) - x).max(1.5);
                let (height, colour) = (LANE - 6.0, colour_of(done.fault));
                let opacity = if done.counts { 1.0 } else { 0.3 };
                self.add(format_args!(
                    r#"<rect x="{x:.1}" y="{y}" width="{width:.1}" height="{height}" fill="{colour}" opacity="{opacity}"><title>{}, {:.1} to {ends_s:.1} s</title></rect>"#,
                    done.fault, done.begins_s
                ));
            }
            self.top += LANE;
        }
        let bottom = self.top;
        for healing in &record.healings {
            let x = self.x(healing.at_s);
            self.add(format_args!(
                r##"<line x1="{x:.1}" x2="{x:.1}" y1="{top}" y2="{bottom}" stroke="#3a3"><title>itself again: servers {:.2} s, next push {:.2} s more, replicas {:.2} s</title></line>"##,
                healing.answering_s, healing.push_s, healing.converged_s
            ));
        }
        self.top += GAP;
    }

    /// Lines over time, from 0 to the highest value of all.
    fn chart(&mut self, name: &str, lines: &[Line]) {
        let highest = lines.iter().flat_map(|(_, points)| points).map(|point| point.1).fold(1.0, f64::max);
        self.name(name);
        let (top, bottom, left, right) = (self.top, self.top + CHART, LEFT, RIGHT);
        self.add(format_args!(
            r##"<path d="M{left} {top}V{bottom}H{right}" fill="none" stroke="#999"/><text x="{}" y="{}" fill="#666">{highest:.0}</text>"##,
            left + 4.0,
            top + 9.0
        ));
        for (colour, points) in lines {
            let mut path = String::new();
            for (at_s, value) in points {
                let _ = write!(path, "{:.1},{:.1} ", self.x(*at_s), bottom - CHART * value / highest);
            }
            self.add(format_args!(
                r#"<polyline points="{}" fill="none" stroke="{colour}"/>"#,
                path.trim_end()
            ));
        }
        self.top += CHART + GAP;
    }

    fn finish(mut self) -> String {
        let (y, seconds) = (self.top, self.seconds);
        self.add(format_args!(r#"<text x="{LEFT}" y="{y}">0</text>"#));
        self.add(format_args!(r#"<text x="{RIGHT}" y="{y}" text-anchor="end">{seconds:.0} s</text>"#));
        let height = y + GAP;
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" font-family=\"sans-serif\" \
             font-size=\"11\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{}</svg>",
            self.body
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::history::{Done, Healing};

    #[test]
    fn every_fault_and_sample_is_in_the_picture() {
        let done = Done {
            fault: Fault::Kill,
            nodes: vec![2],
            led: 1,
            leaders: 1,
            begins_s: 10.0,
            ends_s: 20.0,
            counts: true,
        };
        let servers = BTreeMap::from([(1, ServerSample::default()), (2, ServerSample::default())]);
        let sample =
            |at_s| Sample { at_s, seconds: 1.0, pushes: 9, servers: servers.clone(), ..Sample::default() };
        let record = Record {
            faults: vec![done],
            healings: vec![Healing {
                at_s: 25.0,
                answering_s: 0.4,
                push_s: 0.1,
                leaders_s: 0.2,
                converged_s: 1.0,
            }],
            samples: vec![sample(50.0), sample(100.0)],
        };
        let picture = draw(&record, &[1], 100.0);
        assert!(picture.contains("server 2"), "a server that left keeps its lane");
        // From a tenth of the width on, for a tenth.
        assert!(picture.contains(r#"<rect x="235.0" y="#), "{picture}");
        assert!(picture.contains(r#"width="105.0""#), "{picture}");
        assert!(picture.contains("kill, 10.0 to 20.0 s") && picture.contains("itself again"), "{picture}");
        // Three of the clients, five of each server.
        assert_eq!(picture.matches("<polyline").count(), 3 + 5 * 2);
        assert!(picture.starts_with("<svg") && picture.ends_with("</svg>"));
    }
}
