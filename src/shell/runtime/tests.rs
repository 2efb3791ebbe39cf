use super::file::{Access, File};
use super::net::{Listener, Stream};
use super::*;
use crate::config::Io;
use crate::shell::limits::DIRECT_ALIGN;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;

/// Runs `work` on both backends, io_uring and epoll.
fn on_both<T>(work: impl AsyncFn() -> T) {
    for kind in [Io::Uring, Io::Epoll] {
        Loop::make(kind).unwrap().run(work());
    }
}

#[test]
fn tasks_start_immediately_and_resume_in_wake_order() {
    on_both(async || {
        let seen = Rc::new(RefCell::new(Vec::new()));
        for number in 0..100 {
            let seen = seen.clone();
            spawn(async move {
                seen.borrow_mut().push(number);
                futures_lite::future::yield_now().await;
                seen.borrow_mut().push(100 + number);
            })
            .detach();
        }
        assert!(seen.borrow().iter().copied().eq(0..100));
        let dropped = spawn(async {
            sleep(Duration::from_millis(1)).await;
            panic!("a task that was dropped goes on");
        });
        drop(dropped);
        while seen.borrow().len() < 200 {
            sleep(Duration::from_millis(3)).await;
        }
        assert!(seen.borrow().iter().copied().eq(0..200));
    });
}

#[test]
fn timers_never_fire_early() {
    on_both(async || {
        let ended = Rc::new(Cell::new(0));
        for micros in [30_000, 300, 0, 4_000, 1_500] {
            let ended = ended.clone();
            spawn(async move {
                let (started, time) = (Instant::now(), Duration::from_micros(micros));
                sleep(time).await;
                assert!(started.elapsed() >= time);
                ended.set(ended.get() + 1);
            })
            .detach();
        }
        while ended.get() < 5 {
            sleep(Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn blocking_work_returns_its_result_or_its_panic_as_an_error() {
    on_both(async || {
        for number in 0..100 {
            assert_eq!(blocking(move || Ok(number)).await.unwrap(), number);
        }
        let panicked = blocking(|| -> io::Result<()> { panic!("a planted panic") }).await;
        assert!(panicked.unwrap_err().to_string().contains("panicked"));
    });
}

async fn read(stream: &mut Stream, buffer: &mut [u8]) -> usize {
    poll_fn(|context| stream.poll_read(context, buffer)).await.unwrap()
}

/// Reads a TCP stream to its end. Covers reads that return part of the available data, reads that must wait for more,
/// and an EOF that may arrive together with the last bytes.
#[test]
fn socket_delivers_all_bytes_and_then_eof() {
    on_both(async || {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let listener = Listener::new(listener.into()).unwrap();
        let writer = std::thread::spawn(move || {
            let mut client = std::net::TcpStream::connect(address).unwrap();
            for round in 1..=200_usize {
                client.write_all(&vec![round as u8; round * 7]).unwrap();
            }
            // The server responds after it has read everything, on the half-closed socket.
            client.shutdown(std::net::Shutdown::Write).unwrap();
            let mut answer = Vec::new();
            client.read_to_end(&mut answer).unwrap();
            answer.len()
        });
        let mut stream = listener.accept().await.unwrap();
        let mut first = [0];
        assert_eq!((stream.peek(&mut first).await.unwrap(), first), (1, [1]));
        let (mut all, mut buffer) = (Vec::new(), [0; 500]);
        loop {
            match read(&mut stream, &mut buffer).await {
                0 => break,
                len => all.extend_from_slice(&buffer[..len]),
            }
        }
        let sent = (1..=200_usize).flat_map(|round| vec![round as u8; round * 7]);
        assert!(all.iter().copied().eq(sent));
        // More than fits in the socket buffer.
        let (answer, mut done) = (vec![7; 8 << 20], 0);
        while done < answer.len() {
            done += poll_fn(|context| stream.poll_write(context, &answer[done..])).await.unwrap();
        }
        drop(stream);
        assert_eq!(blocking(move || Ok(writer.join().unwrap())).await.unwrap(), answer.len());
    });
}

#[test]
fn file_writes_land_at_the_given_offsets() {
    on_both(async || {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("file");
        std::fs::write(&path, []).unwrap();
        let file = File::open(&path, Access::ReadWrite).await.unwrap();
        file.write(3, b"abc").await.unwrap();
        file.write(0, b"xyz").await.unwrap();
        file.sync().await.unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"xyzabc");
        file.close().await;
        // O_DIRECT, if the file system supports it: whole blocks, from unaligned memory.
        let device = std::fs::metadata(&path).unwrap().dev();
        if file::is_device_supported(device)
            && let Ok(file) = File::open(&path, Access::Direct).await
        {
            for blocks in [3, 1, 2] {
                file.write(DIRECT_ALIGN as u64, &vec![blocks; usize::from(blocks) * DIRECT_ALIGN])
                    .await
                    .unwrap();
            }
            let content = std::fs::read(&path).unwrap();
            assert!(content[DIRECT_ALIGN..3 * DIRECT_ALIGN].iter().all(|byte| *byte == 2));
            assert!(content[3 * DIRECT_ALIGN..].iter().all(|byte| *byte == 3));
            assert_eq!(content.len(), 4 * DIRECT_ALIGN);
            file.close().await;
        }
        let full = File::open(Path::new("/dev/full"), Access::Write).await.unwrap();
        assert_eq!(full.write(0, b"x").await.unwrap_err().raw_os_error(), Some(libc::ENOSPC));
        full.close().await;
    });
}

#[test]
fn yielding_to_the_event_loop_lets_all_runnable_tasks_run_first() {
    on_both(async || {
        let fence = Fence::open().await.unwrap();
        let ran = Rc::new(RefCell::new(0));
        for _ in 0..10 {
            let ran = ran.clone();
            spawn(async move {
                futures_lite::future::yield_now().await;
                *ran.borrow_mut() += 1;
            })
            .detach();
        }
        fence.submitted().await;
        fence.pass().await;
        assert_eq!(*ran.borrow(), 10);
    });
}
