//! The `evershardctl` program. Its code is a library, so that the simulator can run it too.

fn main() -> std::process::ExitCode {
    evershardctl::run(std::env::args_os().collect()).into()
}
