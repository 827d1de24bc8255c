//! Connections, and what becomes of a request on its way.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as _, Bytes, Frame, Incoming};
use hyper::header::IF_NONE_MATCH;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use s3s::Body;
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s_fs::FileSystem;
use tokio::sync::Mutex;

use crate::fault::{Fault, Faults};

/// What an answer ends with that breaks off; a connection that is given it closes.
type Broken = Box<dyn std::error::Error + Send + Sync>;

/// Everything that connections share.
struct Server {
    service: S3Service,
    root: PathBuf,
    faults: Arc<Faults>,
    /// The file system looks first and writes then: of two who create one file, one has to wait for that.
    creating: Mutex<()>,
}

/// Serves until it is dropped.
pub(crate) async fn serve(
    listener: TcpListener,
    root: &Path,
    (access_key, secret_key): (&str, &str),
    faults: Arc<Faults>,
) {
    let mut builder = S3ServiceBuilder::new(FileSystem::new(root).expect("a folder"));
    builder.set_auth(SimpleAuth::from_single(access_key, secret_key));
    let server = Arc::new(Server {
        service: builder.build(),
        root: root.to_owned(),
        faults,
        creating: Mutex::new(()),
    });
    let listener = tokio::net::TcpListener::from_std(listener).expect("a socket");
    while let Ok((socket, _)) = listener.accept().await {
        let server = server.clone();
        tokio::spawn(async move {
            let service = service_fn(move |request| answer(server.clone(), request));
            // Faults end connections: whoever made them knows.
            let _ = http1::Builder::new().serve_connection(TokioIo::new(socket), service).await;
        });
    }
}

async fn answer(server: Arc<Server>, mut request: Request<Incoming>) -> Result<Response<Body>, Broken> {
    if server.faults.ignores_conditions() && request.headers().contains_key(IF_NONE_MATCH) {
        // The header is signed, so it stays. What is not there any more is not in the way.
        let _ = std::fs::remove_file(server.root.join(request.uri().path().trim_start_matches('/')));
    }
    let target = request.uri().path_and_query().map_or("", |target| target.as_str());
    match server.faults.take(request.method().as_str(), target) {
        None => server.pass(request).await,
        Some(Fault::Status(status)) => refuse(request, status, &format!("Test{status}")).await,
        Some(Fault::Code(status, code)) => refuse(request, status, code).await,
        Some(Fault::CutUpload) => {
            let body = request.body_mut();
            let (half, mut came) = (body.size_hint().lower() / 2, 0);
            while came < half
                && let Some(frame) = body.frame().await
            {
                came += frame?.data_ref().map_or(0, |data| data.len() as u64);
            }
            Err("half of the request came".into())
        }
        Some(Fault::CutAnswer) => {
            let (head, body) = server.pass(request).await?.into_parts();
            let bytes = body.collect().await?.to_bytes();
            let half: Result<Frame<Bytes>, Broken> = Ok(Frame::data(bytes.slice(..bytes.len() / 2)));
            let pieces = stream::iter([half, Err("half of the answer went".into())]);
            Ok(Response::from_parts(head, Body::http_body_unsync(StreamBody::new(pieces))))
        }
        Some(Fault::LostAnswer) => {
            server.pass(request).await?;
            Err("the answer is lost".into())
        }
        Some(Fault::Silence(time)) => {
            tokio::time::sleep(time).await;
            Err("nothing came".into())
        }
    }
}

async fn refuse(request: Request<Incoming>, status: u16, code: &str) -> Result<Response<Body>, Broken> {
    // Read to its end, as servers do: else the client hears of a broken connection first.
    request.into_body().collect().await?;
    let text = format!("<Error><Code>{code}</Code><Message>as the test wants it</Message></Error>");
    Ok(Response::builder().status(status).body(Body::from(text))?)
}

impl Server {
    async fn pass(&self, request: Request<Incoming>) -> Result<Response<Body>, Broken> {
        let creates = request.headers().contains_key(IF_NONE_MATCH);
        let _turn = if creates { Some(self.creating.lock().await) } else { None };
        Service::call(&self.service, request).await.map_err(|error| format!("{error:?}").into())
    }
}
