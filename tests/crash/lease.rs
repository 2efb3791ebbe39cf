//! A lease that is renewed continuously, through each member in turn, and must never expire.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use ringd::proto::etcdserverpb as pb;

use crate::block_on;
use crate::client::Client;

pub struct Lease {
    endpoints: Arc<Mutex<Vec<SocketAddr>>>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<usize>,
}

impl Lease {
    const ID: i64 = 7_777;
    const TTL_S: i64 = 15;
    /// The key attached to the lease. It is written once before the traffic starts, and the traffic does not use it.
    const KEY: &str = "key/1000";

    pub async fn begin(endpoints: Vec<SocketAddr>) -> Lease {
        let client = Client::connect(endpoints[0]).await;
        let grant = pb::LeaseGrantRequest { id: Self::ID, ttl: Self::TTL_S };
        let granted = client.call("/etcdserverpb.Lease/LeaseGrant", &grant).await;
        assert_eq!(granted.code(), 0, "{granted:?}");
        let (key, value) = (Self::KEY.into(), "0".into());
        let put = pb::PutRequest { key, value, lease: Self::ID, ..Default::default() };
        let put = client.call("/etcdserverpb.KV/Put", &put).await;
        assert_eq!(put.code(), 0, "{put:?}");
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let endpoints = Arc::new(Mutex::new(endpoints));
        let shared = Arc::clone(&endpoints);
        let thread = std::thread::spawn(move || block_on(renew(&shared, &stopped)));
        Lease { endpoints, stop, thread }
    }

    pub fn set_endpoints(&self, endpoints: Vec<SocketAddr>) {
        *self.endpoints.lock().expect("no poison") = endpoints;
    }

    /// Stops renewing, and checks that the lease exists on every member. Returns the number of renewals.
    pub async fn end(self) -> usize {
        self.stop.store(true, Ordering::Relaxed);
        let renewals = self.thread.join().expect("the lease lives");
        assert!(renewals > 0, "the lease was not renewed");
        let endpoints = self.endpoints.lock().expect("no poison").clone();
        for endpoint in endpoints {
            let client = Client::connect(endpoint).await;
            let request = pb::LeaseTimeToLiveRequest { id: Self::ID, keys: true };
            let reply = client.call("/etcdserverpb.Lease/LeaseTimeToLive", &request).await;
            let lease: pb::LeaseTimeToLiveResponse = reply.message();
            assert_eq!((lease.granted_ttl, lease.keys), (Self::TTL_S, vec![Self::KEY.into()]));
        }
        renewals
    }
}

async fn renew(endpoints: &Mutex<Vec<SocketAddr>>, stop: &AtomicBool) -> usize {
    let mut renewals = 0;
    for turn in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let endpoints = endpoints.lock().expect("no poison").clone();
        let renewed = async {
            let client = Client::try_connect(endpoints[turn % endpoints.len()]).await.ok()?;
            let mut stream =
                client.try_open("/etcdserverpb.Lease/LeaseKeepAlive", &[]).await.ok()?;
            stream.send(&pb::LeaseKeepAliveRequest { id: Lease::ID });
            let response =
                <pb::LeaseKeepAliveResponse as prost::Message>::decode(stream.next().await?);
            Some(response.expect("a response").ttl)
        };
        let renewed = tokio::time::timeout(Duration::from_secs(1), renewed).await;
        if let Ok(Some(ttl)) = renewed {
            assert_eq!(ttl, Lease::TTL_S, "the lease has expired");
            renewals += 1;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    renewals
}
