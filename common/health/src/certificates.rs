//! Rules for certificates that expire.

use std::time::SystemTime;

use evershard_proto::v1::NodeStatus;

use crate::finding::{HAS, subject};
use crate::{Finding, Survey, Verdict};

const DAY: u64 = 86_400;
const WARN_WITHIN: u64 = 14 * DAY;
pub(crate) const RENEW: &str = "install a new certificate (`evershardctl certs issue`); no restart is needed";
const ROTATE: &str = "rotate the CA, and issue new node certificates";

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// `expires_s` is a Unix time, or 0 without TLS.
#[must_use]
pub fn has_expired(expires_s: u64, now: SystemTime) -> bool {
    expires_s != 0 && expires_s < unix_seconds(now)
}

pub(crate) fn findings(survey: &Survey) -> impl Iterator<Item = Finding> {
    let own = expiring(survey, "certificate", RENEW, |status| status.certificate_expires_s);
    own.into_iter().chain(expiring(survey, "CA certificate", ROTATE, |status| status.authority_expires_s))
}

fn expiring(
    survey: &Survey,
    what: &str,
    remedy: &'static str,
    expiry: fn(&NodeStatus) -> u64,
) -> Option<Finding> {
    let now = unix_seconds(survey.now);
    // The others already have a finding as nodes.
    let valid =
        survey.answers.values().filter(|status| !has_expired(status.certificate_expires_s, survey.now));
    let soon = valid.filter(|status| (1..now + WARN_WITHIN).contains(&expiry(status)));
    let (verdict, when) = match soon.clone().map(expiry).min()?.checked_sub(now) {
        None => (Verdict::Degraded, "has expired".to_owned()),
        Some(left @ ..7200) => (Verdict::Healthy, format!("expires in {} min", left.div_ceil(60))),
        Some(left) if left < 2 * DAY => (Verdict::Healthy, format!("expires in {} hours", left / 3600)),
        Some(left) => (Verdict::Healthy, format!("expires in {} days", left / DAY)),
    };
    let nodes: Vec<u64> = soon.map(|status| status.node).collect();
    Some(Finding::new(verdict, format!("{} a {what} that {when}", subject("node", &nodes, HAS)), remedy))
}
