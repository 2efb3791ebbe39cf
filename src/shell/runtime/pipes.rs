//! Keeps inputs that come through a pipe, such as `--config-file <(envsubst ...)`, for a restart in place. A pipe can be
//! read only once, and a member with an empty configuration would found another cluster.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::FileTypeExt;

/// Replaces each inherited pipe that a flag or a variable names with a file in memory. Call it before any is read.
pub fn keep_inputs() -> io::Result<()> {
    let variables =
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_"));
    let values = std::env::args_os().chain(variables.map(|(_, value)| value));
    for value in values.filter_map(|value| value.into_string().ok()) {
        // `--auth-token` has a list of options.
        value.split(',').filter_map(descriptor_in).try_for_each(keep)?;
    }
    Ok(())
}

/// The descriptor that a path or an argument `--flag=PATH` names.
fn descriptor_in(value: &str) -> Option<RawFd> {
    match value.rsplit('=').next()? {
        "/dev/stdin" => Some(0),
        path => path.strip_prefix("/dev/fd/").or(path.strip_prefix("/proc/self/fd/"))?.parse().ok(),
    }
}

fn keep(descriptor: RawFd) -> io::Result<()> {
    let path = format!("/proc/self/fd/{descriptor}");
    let is_pipe = std::fs::metadata(&path).is_ok_and(|it| it.file_type().is_fifo());
    // SAFETY: the call only reads the flags of a descriptor.
    let flags = unsafe { libc::fcntl(descriptor, libc::F_GETFL) };
    if !is_pipe || flags & libc::O_ACCMODE != libc::O_RDONLY {
        return Ok(());
    }
    // SAFETY: the name ends with a null byte.
    let memory = checked(unsafe { libc::memfd_create(c"input".as_ptr(), libc::MFD_CLOEXEC) })?;
    // SAFETY: the descriptor is new, and has no other owner.
    let mut memory = unsafe { File::from_raw_fd(memory) };
    // SAFETY: the descriptor was just found to be an open pipe, and nothing else in this process uses it.
    let pipe = unsafe { std::os::fd::BorrowedFd::borrow_raw(descriptor) };
    io::copy(&mut File::from(pipe.try_clone_to_owned()?), &mut memory)?;
    // SAFETY: both descriptors are open. The copy stays open across `execve`.
    checked(unsafe { libc::dup2(memory.as_raw_fd(), descriptor) }).map(drop)
}

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
