//! The `evershard-chaos` program.

#[tokio::main]
async fn main() -> std::process::ExitCode {
    evershard_chaos::main().await
}
