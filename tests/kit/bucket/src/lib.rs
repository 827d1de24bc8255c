//! A bucket for tests: an S3 server in the test's own process that checks signatures (`s3s` with `s3s-fs`, over a temporary folder), behind
//! faults that a test asks for.
//!
//! A request walks: a connection -> a fault that waits for it (`fault`) -> the server -> the answer, or what a fault left of it.
//!
//! Only for tests: nothing that runs in production names this crate. Not here: what a client makes of the answers.

mod fault;
mod serve;

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use tempfile::TempDir;
use tokio::sync::oneshot;

pub use fault::Fault;
use fault::Faults;

/// The bucket's name.
const BUCKET: &str = "models";
const ACCESS_KEY: &str = "AKIDOFATESTBUCKET";
const SECRET_KEY: &str = "wJalrXUtnFEMI/K7MDENG+neverToBeSeen";

/// An S3 server with one bucket; gone with the test.
#[derive(Debug)]
pub struct TestBucket {
    address: SocketAddr,
    faults: Arc<Faults>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
    // Last: the server ends before its folder goes.
    home: TempDir,
}

impl TestBucket {
    /// Starts the server, on a thread of its own: tests without a runtime may use it too.
    ///
    /// # Panics
    /// There is no port or no temporary folder.
    #[must_use]
    pub fn start() -> Self {
        let home = TempDir::new().expect("a temporary folder");
        std::fs::create_dir(home.path().join(BUCKET)).expect("a bucket");
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        listener.set_nonblocking(true).expect("a socket of a runtime");
        let address = listener.local_addr().expect("an address");
        let (faults, root) = (Arc::new(Faults::default()), home.path().to_owned());
        let (stop, stopped) = oneshot::channel();
        let served = faults.clone();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                tokio::select! {
                    () = serve::serve(listener, &root, (ACCESS_KEY, SECRET_KEY), served) => {}
                    _ = stopped => {}
                }
            });
        });
        TestBucket { address, faults, stop: Some(stop), thread: Some(thread), home }
    }

    /// A target in the bucket.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("s3://{BUCKET}/{path}")
    }

    /// What whoever uses the bucket has in the environment.
    #[must_use]
    pub fn environment(&self) -> Vec<(String, String)> {
        let endpoint = format!("http://{}", self.address);
        let variables = [
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
            ("AWS_REGION", "eu-central-1"),
            ("AWS_ENDPOINT_URL", &endpoint),
            ("AWS_ALLOW_HTTP", "true"),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    /// What must be in no text.
    #[must_use]
    pub fn secrets(&self) -> [&'static str; 2] {
        [ACCESS_KEY, SECRET_KEY]
    }

    /// The names of the files in a folder of the bucket, in ascending order.
    ///
    /// # Panics
    /// The folder cannot be read.
    #[must_use]
    pub fn names(&self, folder: &str) -> Vec<String> {
        let Ok(entries) = std::fs::read_dir(self.path(folder)) else { return Vec::new() };
        let mut names: Vec<String> = entries
            .map(|entry| entry.expect("an entry").file_name().into_string().expect("names are text"))
            .collect();
        names.sort();
        names
    }

    /// Where a file of the bucket is on this machine's disk: to damage it.
    #[must_use]
    pub fn path(&self, file: &str) -> PathBuf {
        self.home.path().join(BUCKET).join(file)
    }

    /// Lets the next `times` requests fail that have this method and this text in their path or query.
    pub fn fail(&self, method: &str, text: &str, fault: Fault, times: usize) {
        self.faults.add(method, text, fault, times);
    }

    /// All is well again.
    pub fn heal(&self) {
        self.faults.clear();
    }

    /// How many requests had a fault so far.
    #[must_use]
    pub fn failures(&self) -> usize {
        self.faults.count()
    }

    /// How many requests have come so far.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.faults.requests()
    }

    /// From now on the server reads over `If-None-Match`, as old ones of some makers do.
    pub fn ignore_conditions(&self) {
        self.faults.ignore_conditions();
    }
}

impl Drop for TestBucket {
    fn drop(&mut self) {
        if let (Some(stop), Some(thread)) = (self.stop.take(), self.thread.take()) {
            // It may have ended by itself: then there is nothing to stop, and the test has failed already.
            let _ = stop.send(());
            let _ = thread.join();
        }
    }
}
