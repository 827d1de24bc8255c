//! Time limits of bucket requests. All derive from the timeout of one attempt, so that a stalled attempt is always retried.

use std::time::Duration;

use super::redact::environment;

const REQUEST_DEFAULT: Duration = Duration::from_mins(1);
/// How long after one attempt's timeout another may begin.
pub(super) const RETRY_MARGIN: Duration = Duration::from_secs(20);

/// The timeout of one attempt: the longest that the variables set.
pub(super) fn request(variables: &[(String, String)]) -> Duration {
    let set = variables
        .iter()
        .filter(|(name, _)| ["AWS_TIMEOUT", "GOOGLE_TIMEOUT", "AZURE_TIMEOUT"].contains(&name.as_str()));
    set.filter_map(|(_, value)| humantime::parse_duration(value).ok()).fold(REQUEST_DEFAULT, Duration::max)
}

/// How long a node that reads or writes a target may report no progress before it is given up. Covers two stalled requests and their retries.
#[must_use]
pub fn stall_limit() -> Duration {
    request(&environment()).saturating_add(RETRY_MARGIN).saturating_mul(4)
}
