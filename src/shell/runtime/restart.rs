//! Executes this program anew in the same process, for a member that must join its cluster again.
//!
//! That drops all threads, mappings and sockets of the old member at once, and needs no supervisor. The cause travels in
//! an environment variable, so that any other start begins without it.

use std::ffi::{CStr, CString, OsString, c_char};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::member::life::Cause;

const VARIABLE: &str = "_RINGD_REJOIN";

/// The cause with which this process was restarted, if it was.
pub fn cause() -> Option<Cause> {
    Cause::decode(&std::env::var(VARIABLE).ok()?)
}

/// Returns only if the program cannot be executed.
pub fn now(cause: &Cause) -> io::Error {
    Exec::new(cause).run();
    io::Error::last_os_error()
}

static UNREADABLE: OnceLock<Exec> = OnceLock::new();
static IS_REPAIRABLE: AtomicBool = AtomicBool::new(false);

/// Prepares the restart after an unreadable page, because a signal handler must not allocate.
pub fn prepare(cause: &Cause) {
    UNREADABLE.get_or_init(|| Exec::new(cause));
}

/// Sets whether [`after_unreadable_page`] restarts the process.
pub fn set_repairable(is_repairable: bool) {
    IS_REPAIRABLE.store(is_repairable, Ordering::SeqCst);
}

/// Restarts the process if it can be repaired. A signal handler may call this.
pub fn after_unreadable_page() {
    if let Some(exec) = UNREADABLE.get().filter(|_| IS_REPAIRABLE.load(Ordering::SeqCst)) {
        exec.run();
    }
}

/// The arguments of `execve`: lists of the addresses of leaked strings, each list ending with 0.
struct Exec {
    args: Vec<usize>,
    env: Vec<usize>,
}

impl Exec {
    fn new(cause: &Cause) -> Exec {
        let others = std::env::vars_os().filter(|(name, _)| name != VARIABLE);
        let env = others.chain([(VARIABLE.into(), cause.encode().into())]);
        let env = env.map(|(name, value)| [name, "=".into(), value].into_iter().collect());
        Exec { args: addresses(std::env::args_os()), env: addresses(env) }
    }

    fn run(&self) {
        // The path of the first start keeps the name of the process. The file may be gone after an upgrade.
        // SAFETY: the call has no preconditions.
        let first = unsafe { libc::getauxval(libc::AT_EXECFN) } as *const c_char;
        for path in [first, CStr::as_ptr(c"/proc/self/exe")] {
            // SAFETY: both lists end with a null pointer, and all strings live as long as the process.
            unsafe { libc::execve(path, self.args.as_ptr().cast(), self.env.as_ptr().cast()) };
        }
    }
}

fn addresses(strings: impl Iterator<Item = OsString>) -> Vec<usize> {
    let strings = strings.filter_map(|it| CString::new(it.into_vec()).ok());
    strings.map(|it| it.into_raw() as usize).chain([0]).collect()
}
