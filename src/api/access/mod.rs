//! Authentication and authorization for both ports.
//!
//! `listener` terminates TLS, `guard` identifies the caller of each request and checks it against `policy`, and
//! `keyring` reloads certificates and tokens. A node without TLS has `local_user` and `host_names` instead. In both cases,
//! `tenant` gives each gRPC call its namespace, and `fairness` shares the node between namespaces.
//! `strangers` refuses callers of another cluster or history, and `elements` requests that would take too much memory.
//! `upgrading` refuses clients until the cluster has a version that this build serves.

mod audit;
mod caller;
mod elements;
mod fairness;
mod guard;
mod host_names;
mod keyring;
mod listener;
mod local_user;
mod misdirected;
pub(crate) mod policy;
mod strangers;
mod tenant;
mod upgrading;

pub(crate) use audit::{Audit, set_subject};
pub(crate) use elements::with_element_limit;
pub(crate) use fairness::{Fairness, Turn};
pub use guard::guarded;
pub use host_names::for_own_names;
pub use keyring::Keyring;
pub use listener::{Listener, Origin};
pub use local_user::{can_tell_users, for_own_user};
pub use misdirected::{IsElsewhere, refuse_misdirected};
pub(crate) use strangers::refuse_strangers;
pub(crate) use tenant::{KnownCluster, Tenant, in_scope, with_tenants};
pub(crate) use upgrading::refuse_while_upgrading;
