//! From the bytes of client connections to gRPC calls, and from responses back to bytes.
//!
//! - [`endpoint`]: the methods through which the shell passes socket input and takes socket output.
//! - [`connection`]: the state of a connection and its streams; writes response headers, messages and trailers.
//! - [`dispatch`]: turns HTTP/2 events into calls, and passes each complete message to its handler.
//! - [`backpressure`]: delays large requests, and the calls of clients that read slowly.
//! - [`release`]: frees the calls of closed connections over several turns.
//! - [`workers`]: I/O workers, which serve connections on other threads.

pub mod backpressure;
pub mod connection;
pub mod dispatch;
pub mod endpoint;
pub mod release;
pub mod workers;
