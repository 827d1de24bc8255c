//! The `evershard-chaos` program.

fn main() -> std::process::ExitCode {
    evershard_chaos::main()
}
