//! A restore from a store that is slow and limits the rate of requests. The store is a mock that serves a directory.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::Lab;

/// More refusals than the client library repeats a request.
const THROTTLED_REQUESTS: usize = 5;

#[derive(Default)]
struct SlowBucket {
    objects: BTreeMap<String, Vec<u8>>,
    /// The objects with this text in their names are deleted after the first listing.
    pruned: Option<String>,
    listings: AtomicUsize,
    /// If set, each listing is continued by this page.
    second_page: OnceLock<&'static str>,
    requests: AtomicUsize,
    running: AtomicUsize,
    running_max: AtomicUsize,
}

impl SlowBucket {
    fn serve(&self, mut tcp: TcpStream) -> io::Result<()> {
        let lines = BufReader::new(&tcp).lines().map_while(Result::ok);
        let head: String = lines.take_while(|it| !it.is_empty()).collect();
        let name = head.split(' ').nth(1).unwrap_or_default().trim_start_matches("/backups/");
        self.running_max.fetch_max(self.running.fetch_add(1, SeqCst) + 1, SeqCst);
        std::thread::sleep(Duration::from_millis(500));
        self.running.fetch_sub(1, SeqCst);
        let (status, body) = match self.objects.get(name) {
            _ if self.requests.fetch_add(1, SeqCst) < THROTTLED_REQUESTS => {
                (503, b"SlowDown".to_vec())
            }
            Some(_) if self.is_pruned(name) => (404, b"NoSuchKey".to_vec()),
            // rclone answers so.
            Some(content) if name.contains("/snapshots/") => (200, content.clone()),
            Some(content) => (206, content.clone()),
            None if name.contains("continuation-token") => {
                (200, self.second_page.wait().as_bytes().to_vec())
            }
            None => (200, self.listing().into_bytes()),
        };
        let len = body.len();
        write!(tcp, "HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {len}\r\n")?;
        write!(tcp, "Content-Range: bytes 0-{}/{len}\r\n\r\n", len - 1)?;
        tcp.write_all(&body)
    }

    fn is_pruned(&self, name: &str) -> bool {
        self.pruned.as_ref().is_some_and(|it| name.contains(it))
    }

    fn listing(&self) -> String {
        let date = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        let is_first = self.listings.fetch_add(1, SeqCst) == 0;
        let listed = self.objects.iter().filter(|(name, _)| is_first || !self.is_pruned(name));
        let rows = listed.map(|(name, content)| {
            format!("<Contents><Key>{name}</Key><Size>{}</Size>{date}</Contents>", content.len())
        });
        let token = self
            .second_page
            .get()
            .map_or("", |_| "<NextContinuationToken>2</NextContinuationToken>");
        format!("<ListBucketResult>{}{token}</ListBucketResult>", String::from_iter(rows))
    }
}

/// Makes `lab` read its archive from the mock.
fn serve_archive(lab: &mut Lab, pruned: Option<String>) -> Arc<SlowBucket> {
    let objects =
        [lab.objects("snapshots"), lab.objects("entries")].concat().into_iter().map(|path| {
            let name =
                path.strip_prefix(lab.path("archive")).expect("an object").display().to_string();
            (name, std::fs::read(path).expect("a file"))
        });
    let bucket =
        Arc::new(SlowBucket { objects: objects.collect(), pruned, ..SlowBucket::default() });
    let (listener, weak) =
        (TcpListener::bind("127.0.0.1:0").expect("a port"), Arc::downgrade(&bucket));
    lab.url = format!("s3://backups?endpoint=http://{}", listener.local_addr().expect("bound"));
    std::thread::spawn(move || {
        while let (Ok((tcp, _)), Some(bucket)) = (listener.accept(), weak.upgrade()) {
            std::thread::spawn(move || bucket.serve(tcp));
        }
    });
    bucket
}

#[test]
fn restore_outlasts_throttling_and_fetches_in_parallel() {
    let mut lab = Lab::new();
    let mut server = lab.server(&["--ringd-backup-interval=100ms"]);
    (1..=20).for_each(|value| _ = lab.wait_for(lab.put(&server, "a", &value.to_string())));
    server.stop();
    let bucket = serve_archive(&mut lab, None);
    assert_eq!(lab.dump(&lab.restore("", &[])), "a 20");
    assert!(bucket.running_max.load(SeqCst) >= 4);
}

#[test]
fn verify_tells_pruning_during_its_run_from_a_loss() {
    let mut lab = Lab::new();
    for writes in [1, 2] {
        let mut server = lab.server(&[]);
        (0..writes).for_each(|_| _ = lab.wait_for(lab.put(&server, "a", "1")));
        server.stop();
    }
    let timeline = lab.timelines()[0]["id"].as_str().expect("an ID").to_owned();
    for lost in [format!("{timeline}/snapshots"), "v1/".to_owned()] {
        let _bucket = serve_archive(&mut lab, Some(lost));
        lab.refuses("backup verify URL", "FAILED");
    }
    let _bucket = serve_archive(&mut lab, Some(timeline));
    assert!(!lab.run("backup verify URL").contains("FAILED"));
}

#[test]
fn listing_ends_only_with_its_last_page() {
    let mut lab = Lab::new();
    let mut server = lab.server(&[]);
    lab.wait_for(1);
    server.stop();
    for (page, is_last) in [
        ("<s3:ListBucketResult xmlns:s3=\"s3\"/>", true),
        ("<ListBucketResult/>", true),
        ("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>", false),
        ("<html><body>Maintenance</body></html>", false),
        ("<Error><Code>InternalError</Code></Error>", false),
    ] {
        let bucket = serve_archive(&mut lab, None);
        bucket.requests.store(THROTTLED_REQUESTS, SeqCst);
        bucket.second_page.set(page).expect("a new mock");
        let result = lab.attempt("backup list URL");
        assert_eq!(result.is_ok(), is_last, "{page}: {result:?}");
        lab.url += "&trust_responses=true";
        assert_eq!(lab.attempt("backup list URL").is_err(), page.contains("IsTruncated"), "{page}");
    }
}
