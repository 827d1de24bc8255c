//! Where clients find the cluster, and their credentials.

use evershard::{Client, ClientOptions, Credentials, Error};

#[derive(Debug, Clone)]
pub(crate) struct Endpoints {
    /// Comma-separated URLs.
    pub(crate) urls: String,
    pub(crate) credentials: Credentials,
}

impl Endpoints {
    pub(crate) async fn connect(&self, options: ClientOptions) -> Result<Client, Error> {
        Client::connect_with(&self.urls, options, self.credentials.clone()).await
    }
}
