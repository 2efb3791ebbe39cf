//! Buckets with strict rules, and settings from variables. The store is a mock behind TLS, with a self-signed certificate.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::{Arc, Mutex};

use super::faults::{metric, wait_for_line};
use super::{Lab, stores};
use crate::eventually;
use crate::server::Server;

/// It demands checksums and a KMS key, overwrites nothing, has no bulk deletion, and loses the response to each third upload.
#[derive(Default)]
struct StrictBucket {
    sizes: BTreeMap<String, usize>,
    /// Whether uploads fail and leave half of their object.
    is_full: bool,
    /// If set, a proxy answers all writes with this page.
    proxy_page: Option<&'static str>,
    uploads: usize,
    /// If set, listings are empty, and uploads can be read from here.
    unlisted: Option<BTreeMap<String, Vec<u8>>>,
    deleted_snapshots: usize,
}

impl StrictBucket {
    fn respond(&mut self, head: &str, bytes: usize) -> (u16, String) {
        let words: Vec<&str> = head.split(' ').collect();
        let url = url::Url::parse(&format!("https://127.0.0.1{}", words[1])).expect("a URL");
        let name = url.path().trim_start_matches("/backups/");
        let query = |name: &str| url.query_pairs().find(|it| it.0 == name).unwrap_or_default().1;
        let error =
            |status: u16, text: &str| (status, format!("<Error><Message>{text}</Message></Error>"));
        match words[0] {
            "GET" => {
                let names = self.sizes.iter().filter(|(it, _)| {
                    it.starts_with(&*query("prefix")) && it.as_str() > &*query("start-after")
                });
                let rest = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
                let rows: String = names
                    .map(|(it, size)| {
                        format!("<Contents><Key>{it}</Key><Size>{size}</Size>{rest}</Contents>")
                    })
                    .collect();
                (200, format!("<ListBucketResult>{rows}</ListBucketResult>"))
            }
            _ if let Some(page) = self.proxy_page => (200, page.to_owned()),
            "PUT" if !head.contains("x-amz-checksum-") => error(400, "Content-MD5 is required"),
            "PUT" if !head.contains("kms-key-id: k1") || self.sizes.contains_key(name) => {
                error(403, "denied")
            }
            "PUT" if self.is_full => {
                self.sizes.insert(name.to_owned(), bytes / 2);
                error(507, "full")
            }
            "PUT" => {
                self.sizes.insert(name.to_owned(), bytes);
                self.uploads += 1;
                let (status, body) = [(503, ""), (200, ""), (200, "OK")][self.uploads % 3];
                (status, body.to_owned())
            }
            "DELETE" => {
                self.deleted_snapshots +=
                    usize::from(self.sizes.remove(name).is_some() && name.contains("/snapshots/"));
                (200, "OK".to_owned())
            }
            _ => error(400, "unknown operation"),
        }
    }
}

fn serve(mut stream: BufReader<impl Read + Write>, bucket: &Mutex<StrictBucket>) -> io::Result<()> {
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        let length = head.lines().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
        let mut content = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut content)?;
        let mut bucket = bucket.lock().expect("no poison");
        let path = head.split(' ').nth(1).unwrap_or_default();
        let (status, body) = match &mut bucket.unlisted {
            Some(objects) if head.starts_with("PUT") => {
                objects.insert(path.to_owned(), content);
                (200, String::new())
            }
            Some(objects)
                if let Some(object) = objects.get(path)
                    && head.starts_with("GET") =>
            {
                let len = object.len();
                write!(
                    stream.get_mut(),
                    "HTTP/1.1 206 X\r\nContent-Length: {len}\r\nContent-Range: bytes 0-{}/{len}\r\n\r\n",
                    len - 1
                )?;
                stream.get_mut().write_all(object)?;
                continue;
            }
            _ => bucket.respond(&head, content.len()),
        };
        let response = format!(
            "HTTP/1.1 {status} X\r\nETag: \"1\"\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.get_mut().write_all(response.as_bytes())?;
    }
}

/// Makes the mock the archive of `lab`, and writes its certificate to the file `bundle`.
fn start_bucket(lab: &mut Lab) -> Arc<Mutex<StrictBucket>> {
    let key = rcgen::KeyPair::generate().expect("a key");
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
    // `openssl req -x509` sets this too.
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).expect("a certificate");
    std::fs::write(lab.path("bundle"), certificate.pem()).expect("a file");
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = builder.expect("versions").with_no_client_auth().with_single_cert(
        vec![certificate.der().clone()],
        key.serialize_der().try_into().expect("a key"),
    );
    let (config, listener) =
        (Arc::new(config.expect("a pair")), TcpListener::bind("127.0.0.1:0").expect("a port"));
    lab.url = format!(
        "s3://backups?sse_kms_key_id=k1&endpoint=https://{}",
        listener.local_addr().expect("bound")
    );
    let bucket = Arc::new(Mutex::default());
    let weak = Arc::downgrade(&bucket);
    std::thread::spawn(move || {
        while let (Ok((tcp, _)), Some(bucket)) = (listener.accept(), weak.upgrade()) {
            let tls = rustls::ServerConnection::new(config.clone()).expect("a connection");
            std::thread::spawn(move || {
                serve(BufReader::new(rustls::StreamOwned::new(tls, tcp)), &bucket)
            });
        }
    });
    bucket
}

#[test]
fn strict_bucket_gets_a_backup_and_is_pruned_whatever_the_variables_say() {
    let (mut lab, [nobody, _]) = (Lab::new(), crate::ports::free_ports());
    let bucket = start_bucket(&mut lab);
    let start = |bundle: &str| {
        let bundle = lab.path(bundle);
        let proxy = rcgen::generate_simple_self_signed(["proxy".to_owned()])
            .expect("a certificate")
            .cert
            .pem();
        let prepare = Arc::new(move |command: &mut Command| {
            stores::authorize(command);
            command
                .env("AWS_CA_BUNDLE", &bundle)
                .env("AWS_PROXY_CA_CERTIFICATE", &proxy)
                .env("AWS_ENDPOINT_URL_S3", format!("http://{nobody}"))
                .env("AWS_CHECKSUM_ALGORITHM", "");
        });
        Server::start_prepared("http", &[&lab.flag(), "--ringd-backup-retention=2s"], prepare)
    };
    let without_trust = |command: &mut Command| {
        stores::authorize(command.env("SSL_CERT_FILE", "").env("SSL_CERT_DIR", ""))
    };
    wait_for_line(
        &Server::start_prepared("http", &[&lab.flag()], Arc::new(without_trust)),
        "ca_bundle",
    );
    wait_for_line(&start("missing"), "the variable AWS_CA_BUNDLE");
    let server = start("bundle");
    eventually("snapshots are pruned", || {
        lab.put(&server, "a", "1");
        (bucket.lock().expect("no poison").deleted_snapshots > 1).then_some(())
    });
    assert_eq!(
        ["failures_total", "gaps_total"].map(|it| metric(&server, it)),
        [0.0; 2],
        "{:?}",
        server.log()
    );
    bucket.lock().expect("no poison").is_full = true;
    lab.put(&server, "a", "2");
    wait_for_line(&server, "cannot upload entries");
    bucket.lock().expect("no poison").is_full = false;
    eventually("the backup catches up", || (metric(&server, "age_seconds") == 0.0).then_some(()));
}

/// Returns a member that has uploaded entries before a proxy began to answer with `page`.
fn behind_proxy(page: &'static str) -> (Server, Lab, Arc<Mutex<StrictBucket>>) {
    let mut lab = Lab::new();
    let bucket = start_bucket(&mut lab);
    lab.url += &format!("&ca_bundle={}", lab.path("bundle").display());
    let server = Server::start_prepared("http", &[&lab.flag()], Arc::new(stores::authorize));
    eventually("entries are uploaded", || {
        lab.put(&server, "a", "1");
        (bucket.lock().expect("no poison").uploads > 4).then_some(())
    });
    bucket.lock().expect("no poison").proxy_page = Some(page);
    (server, lab, bucket)
}

#[test]
fn page_of_a_proxy_confirms_no_upload() {
    for page in ["", "<html>Maintenance</html>"] {
        let (server, lab, _bucket) = behind_proxy(page);
        lab.put(&server, "a", "2");
        wait_for_line(&server, "cannot upload entries");
    }
}

#[test]
fn prune_fails_if_its_objects_remain() {
    let (_server, lab, _bucket) = behind_proxy("");
    let timeline = lab.timelines()[0]["id"].to_string();
    lab.refuses(
        &format!("backup prune URL --timeline {timeline} --yes --force --leave-nothing"),
        "still lists",
    );
}

#[test]
fn reading_confirms_an_upload_that_is_not_listed_yet() {
    let mut lab = Lab::new();
    let bucket = start_bucket(&mut lab);
    bucket.lock().expect("no poison").unlisted = Some(BTreeMap::new());
    lab.url += &format!("&ca_bundle={}", lab.path("bundle").display());
    let server = Server::start_prepared("http", &[&lab.flag()], Arc::new(stores::authorize));
    eventually("a snapshot is uploaded", || {
        (metric(&server, "snapshots_total") > 0.0).then_some(())
    });
}

#[test]
fn trusted_response_confirms_an_upload() {
    let mut lab = Lab::new();
    let bucket = start_bucket(&mut lab);
    bucket.lock().expect("no poison").proxy_page = Some("OK");
    lab.url +=
        &format!("&trust_responses=true&timeout=1d&ca_bundle={}", lab.path("bundle").display());
    let server = Server::start_prepared("http", &[&lab.flag()], Arc::new(stores::authorize));
    eventually("a snapshot is uploaded", || {
        (metric(&server, "snapshots_total") > 0.0).then_some(())
    });
}
