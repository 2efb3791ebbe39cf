//! Work that may block for too long to occupy one of the shared blocking threads, such as a DNS lookup.

use super::net::Stream;
use std::io::Write;

/// Runs `work` on a new thread and awaits its result, which is passed back to the event loop as text through a pipe.
pub async fn on_own_thread(
    work: impl FnOnce() -> String + Send + 'static,
) -> Result<String, String> {
    let (mut write, read) =
        std::os::unix::net::UnixStream::pair().map_err(|error| error.to_string())?;
    let work = move || {
        // If the reader is gone, the result is no longer needed.
        let _ = write.write_all(work().as_bytes());
    };
    // The closure owns the writing end, so the reader sees EOF when the thread ends.
    let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(work);
    thread.map_err(|error| error.to_string())?;
    let mut read = Stream::new(read).map_err(|error| error.to_string())?;
    let text = read.read_to_end().await.map_err(|error| error.to_string())?;
    String::from_utf8(text).map_err(|error| error.to_string())
}
