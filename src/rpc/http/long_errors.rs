//! The error for malformed JSON quotes the value, as in etcd. That can take megabytes, which are kept until the request ends
//! and then until the client reads them. So a long error is shortened while others or unsent responses take much memory.

use crate::grpc::Code;
use crate::rpc::error::RpcError;
use crate::rpc::transport::backpressure::share::Share;

/// An error may always have this length.
const SHORT_BYTES: usize = 4 << 10;
/// The most that the kept errors and the unsent output may take with a longer one.
const ALL_BYTES_MAX: usize = 8 << 20;

/// Builds the error of one call, and counts it in `kept`. `output_bytes` is the unsent output of all connections.
pub fn invalid_argument(mut text: String, kept: &mut Share, output_bytes: usize) -> RpcError {
    if text.len() > SHORT_BYTES {
        if text.len() + kept.total() + output_bytes > ALL_BYTES_MAX {
            text.truncate(text.floor_char_boundary(SHORT_BYTES));
        }
        text.shrink_to_fit();
        kept.set(text.len());
    }
    RpcError::with(Code::InvalidArgument, text)
}
