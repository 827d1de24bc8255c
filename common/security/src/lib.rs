//! TLS and bearer tokens, shared by the server, the clients and the tools.
//!
//! Nodes authenticate each other with certificates. Clients verify a node's certificate and present a token.
//! Which role may call what is decided by the server's `access` module.

mod access_list;
mod addresses;
mod authority;
mod channel;
mod connector;
mod credentials;
mod error;
mod node_tls;
mod outage;
mod pem;
mod resolver;

pub use access_list::{AccessList, Grant, Role, hash_token};
pub use authority::{Authority, DEFAULT_DAYS, Permissions};
pub use channel::{Channel, IdentityCheck, NAMESPACE_METADATA};
pub use connector::{Connector, SocketObserver, Tunnel};
pub use credentials::{CA_VARIABLE, Credentials, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};
pub use error::{DENIED, SecurityError};
pub use node_tls::{NODE_NAME, NodeFiles, NodeTls, Protocol, is_node};
pub use outage::{Detector, Report};

/// rustls reads 4 KiB at a time, so sockets get a read buffer of this size.
pub const READ_BUFFER_BYTES: usize = 128 << 10;
/// How much is encrypted for one write. With the 64 KiB of rustls, a push takes many system calls and wakeups.
pub const WRITE_BUFFER_BYTES: usize = 512 << 10;
