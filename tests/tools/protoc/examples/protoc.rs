//! A stand-in for `protoc`, started by the `run` script of this crate.

fn main() -> std::process::ExitCode {
    protoc::run(std::env::args().skip(1))
}
