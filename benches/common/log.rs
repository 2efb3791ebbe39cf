//! The write-ahead log on a real disk, driven as the server drives it. One batch is written with `O_DIRECT | O_DSYNC`
//! while the next one accumulates. A background thread preallocates segments and recycles released ones.

use std::fs::{File, OpenOptions};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

use wal::{AlignedBuf, Op, OpId, Options, SegmentId, Writer};

/// Bytes of zeros per write when a file is preallocated.
const ZEROS: usize = 256 << 10;

pub struct Log {
    writer: Writer,
    dir: PathBuf,
    open: Option<(SegmentId, File)>,
    beside: Sender<(OpId, Op)>,
    done: Receiver<OpId>,
    aio: Aio,
    in_flight: Option<(OpId, AlignedBuf)>,
}

impl Log {
    pub fn create(dir: &Path) -> Log {
        let (beside, ops) = channel::<(OpId, Op)>();
        let (report, done) = channel();
        let folder = dir.to_owned();
        std::thread::spawn(move || {
            for (id, op) in ops {
                carry_out(&folder, &op);
                if report.send(id).is_err() {
                    break;
                }
            }
        });
        let writer = Writer::new(Options::default(), wal::Recovered::default());
        let (dir, aio) = (dir.to_owned(), Aio::new());
        Log { writer, dir, open: None, beside, done, aio, in_flight: None }
    }

    #[inline]
    pub fn append(&mut self, index: u64, parts: &[&[u8]]) {
        self.writer.append(1, index, parts);
    }

    /// Releases the records below `index`, so that their segments can be recycled.
    pub fn release(&mut self, index: u64) {
        self.writer.release(index);
    }

    /// Writes the appended records and waits until they are durable. Returns the bytes written.
    pub fn write(&mut self) -> usize {
        let bytes = self.begin_write();
        self.finish_write();
        bytes
    }

    /// Starts writing the appended records. Returns the size of the write in bytes.
    pub fn begin_write(&mut self) -> usize {
        assert!(self.in_flight.is_none(), "one write at a time");
        loop {
            while let Ok(id) = self.done.try_recv() {
                self.writer.op_done(id);
            }
            match self.writer.next_op() {
                Some((id, Op::Write { segment, offset, data })) => {
                    let file = self.file(segment).as_raw_fd();
                    self.aio.write(file, offset, &data);
                    let bytes = data.len();
                    self.in_flight = Some((id, data));
                    // While it is written, segments are made and let go.
                    while let Some(op) = self.writer.next_op() {
                        self.beside.send(op).expect("the thread beside");
                    }
                    return bytes;
                }
                Some(op) => self.beside.send(op).expect("the thread beside"),
                None => {
                    let id = self.done.recv().expect("the thread beside");
                    self.writer.op_done(id);
                }
            }
        }
    }

    /// Waits until the write in flight is durable.
    pub fn finish_write(&mut self) {
        let Some((id, data)) = self.in_flight.take() else { return };
        assert_eq!(self.aio.wait(), data.len() as i64, "a write of the log");
        drop(data);
        self.writer.op_done(id);
    }

    fn file(&mut self, segment: SegmentId) -> &File {
        if self.open.as_ref().is_none_or(|(open, _)| *open != segment) {
            self.open = Some((segment, direct(&self.dir.join(segment.file_name()))));
        }
        &self.open.as_ref().expect("just opened").1
    }
}

/// A Linux AIO context for one asynchronous write at a time.
pub struct Aio {
    context: u64,
}

#[repr(C)]
#[derive(Default)]
struct Iocb {
    data: u64,
    key: u32,
    rw_flags: i32,
    opcode: u16,
    priority: i16,
    file: u32,
    buffer: u64,
    bytes: u64,
    offset: i64,
    reserved: u64,
    flags: u32,
    event_file: u32,
}

const _: () = assert!(size_of::<Iocb>() == 64);

#[repr(C)]
#[derive(Default)]
struct Event {
    data: u64,
    iocb: u64,
    result: i64,
    result_2: i64,
}

impl Aio {
    const PWRITE: u16 = 1;

    pub fn new() -> Aio {
        let mut context = 0u64;
        // SAFETY: the call only writes the context ID to `context`.
        let failed = unsafe { libc::syscall(libc::SYS_io_setup, 1, &raw mut context) };
        assert!(failed == 0, "no asynchronous I/O: {}", std::io::Error::last_os_error());
        Aio { context }
    }

    /// Submits a write. `data` must stay alive and unchanged until `wait` returns.
    pub fn write(&mut self, file: i32, offset: u64, data: &[u8]) {
        let mut iocb = Iocb {
            opcode: Aio::PWRITE,
            file: file as u32,
            buffer: data.as_ptr() as u64,
            bytes: data.len() as u64,
            offset: offset as i64,
            ..Default::default()
        };
        let list = [&raw mut iocb];
        // SAFETY: the kernel copies the control block. The caller keeps the buffer alive until `wait`.
        let begun = unsafe { libc::syscall(libc::SYS_io_submit, self.context, 1, list.as_ptr()) };
        assert!(begun == 1, "a write of the log: {}", std::io::Error::last_os_error());
    }

    /// Waits for the write. Returns the bytes written, or a negative error number.
    pub fn wait(&mut self) -> i64 {
        let mut event = Event::default();
        let none: *mut libc::timespec = std::ptr::null_mut();
        // SAFETY: the kernel writes at most one event, to `event`.
        let done = unsafe {
            libc::syscall(libc::SYS_io_getevents, self.context, 1, 1, &raw mut event, none)
        };
        assert!(done == 1, "a write of the log: {}", std::io::Error::last_os_error());
        event.result
    }
}

impl Drop for Aio {
    fn drop(&mut self) {
        // SAFETY: `self` owns the context, and the call waits for any write in flight.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
    }
}

/// Opens a file for writes that bypass the page cache and are durable when they complete.
pub fn direct(path: &Path) -> File {
    OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_DIRECT | libc::O_DSYNC)
        .open(path)
        .expect("a file system that takes O_DIRECT")
}

/// Creates a file filled with zeros, so that later writes change no metadata. `src/shell/disk/segments.rs` creates
/// segments the same way.
pub fn zeroed(path: &Path, bytes: u64) {
    let file = File::create(path).expect("a new file");
    // SAFETY: the file is open, and the call takes only integers.
    let failed = unsafe { libc::fallocate(file.as_raw_fd(), 0, 0, bytes as i64) };
    assert!(failed == 0, "no space for {bytes} bytes");
    let past_the_cache =
        OpenOptions::new().write(true).custom_flags(libc::O_DIRECT).open(path).expect("the file");
    let memory = vec![0; ZEROS + 4096];
    let skip = memory.as_ptr().align_offset(4096);
    let mut offset = 0;
    while offset < bytes {
        let piece = (bytes - offset).min(ZEROS as u64);
        let zeros = &memory[skip..skip + piece as usize];
        past_the_cache.write_all_at(zeros, offset).expect("zeros");
        offset += piece;
    }
    file.sync_all().expect("a sync");
}

fn carry_out(dir: &Path, op: &Op) {
    match op {
        Op::Create { segment, bytes } => {
            let made = dir.join("segment.tmp");
            let spare = dir.join("segment.spare");
            let has_spare = std::fs::metadata(&spare).is_ok_and(|spare| spare.len() == *bytes);
            if !has_spare {
                zeroed(&made, *bytes);
            }
            let from = if has_spare { spare } else { made };
            std::fs::rename(from, dir.join(segment.file_name())).expect("a rename");
        }
        Op::Remove { segment } => {
            // One is enough: what is written is released at once.
            let spare = dir.join("segment.spare");
            std::fs::rename(dir.join(segment.file_name()), spare).expect("a segment that has gone");
        }
        Op::Write { .. } => unreachable!("written by the one who appends"),
    }
    File::open(dir).and_then(|dir| dir.sync_all()).expect("a sync of the directory");
}
