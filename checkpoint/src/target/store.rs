//! The store of a target. Every call passes through [`Store::call`].
//!
//! Invariants:
//! - a panic of the store's client, which some replies and credentials cause, is an error of that call alone;
//! - a call that is refused is repeated once if the files with the credentials have changed, so every user of a target gets
//!   rotated keys, also in the middle of an upload.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, PoisonError};

use futures_util::FutureExt;
use object_store::ObjectStore;

use super::failure::{Activity, Cause, Failure};

pub(super) type Objects = Arc<dyn ObjectStore>;

/// A client with one set of credentials.
pub(super) struct Client {
    pub(super) objects: Objects,
    /// What no text may contain.
    pub(super) secrets: Vec<String>,
}

/// Returns a new client if the credentials have changed since the last one. Blocks on the disk.
pub(super) type Renew = Box<dyn FnMut() -> Option<Client> + Send>;

pub(super) struct Store {
    client: Mutex<Arc<Client>>,
    renew: Option<Mutex<Renew>>,
    pub(super) activity: Arc<Activity>,
}

impl Store {
    pub(super) fn new(client: Client, renew: Option<Renew>, activity: Arc<Activity>) -> Arc<Self> {
        Arc::new(Store { client: Mutex::new(Arc::new(client)), renew: renew.map(Mutex::new), activity })
    }

    /// A store without credentials.
    pub(super) fn local(objects: Objects) -> Arc<Self> {
        Store::new(Client { objects, secrets: Vec::new() }, None, Arc::default())
    }

    pub(super) fn client(&self) -> Arc<Client> {
        Arc::clone(&self.client.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Why the latest attempt failed, if it did.
    pub(super) fn last_failure(&self) -> Option<String> {
        Some(Failure::of_refusal(&self.activity.last_failure()?, &self.client().secrets).reason)
    }

    pub(super) async fn call<T, F>(self: &Arc<Self>, ask: impl Fn(Objects) -> F) -> Result<T, Failure>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        injected("target::request")?;
        let (mut client, mut is_renewed) = (self.client(), false);
        loop {
            let asked = AssertUnwindSafe(ask(Arc::clone(&client.objects))).catch_unwind();
            let failure = match asked.await {
                Ok(Ok(answer)) => return injected("target::reply").map(|()| answer),
                Ok(Err(error)) => Failure::of(&error, &client.secrets),
                Err(_) => {
                    let text = "the client cannot handle the store's reply, its credentials or its address";
                    Failure::new(Cause::Other, text, &[])
                }
            };
            if is_renewed || matches!(failure.cause, Cause::Temporary | Cause::NotFound | Cause::Exists) {
                return Err(failure);
            }
            let renewed = self.renewed().await;
            if Arc::ptr_eq(&renewed, &client) {
                return Err(failure);
            }
            (client, is_renewed) = (renewed, true);
        }
    }

    async fn renewed(self: &Arc<Self>) -> Arc<Client> {
        if self.renew.is_some() {
            let store = Arc::clone(self);
            // After a panic the client stays as it is.
            let _ = tokio::task::spawn_blocking(move || store.renew_now()).await;
        }
        self.client()
    }

    fn renew_now(&self) {
        let Some(renew) = &self.renew else { return };
        // Locked until the client is replaced, so that concurrent calls find the new one.
        let mut renew = renew.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = renew() {
            tracing::info!("the credentials of a checkpoint target have changed; using the new ones");
            *self.client.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(client);
        }
    }
}

/// Lets the simulator fail a call before or after it has taken effect.
fn injected(_point: &str) -> Result<(), Failure> {
    fail::fail_point!(_point, |_| Err(Failure::new(Cause::Temporary, "injected fault", &[])));
    Ok(())
}
