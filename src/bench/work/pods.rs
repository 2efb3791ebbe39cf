//! Values for the pods of the `kubernetes` workload, taken from recorded writes (`--values`).
//!
//! Each simulated pod follows one recorded pod through its versions. A recorded pod has only a few versions, so the
//! simulated pod goes through them forwards and backwards in turn. Every update is thus a step between two consecutive
//! real versions.

use bytes::Bytes;

use super::super::writes::Write;

/// The prefix under which Kubernetes stores pods.
pub const PODS_PREFIX: &str = "/registry/pods/";

pub struct PodVersions {
    /// The versions of each recorded pod. Each has at least two.
    recorded: Vec<Vec<Bytes>>,
    /// The index in `recorded` that the next created pod follows.
    next: usize,
    pods: Vec<Pod>,
}

/// The progress of a simulated pod through the versions of a recorded pod.
#[derive(Clone, Copy, Default)]
struct Pod {
    recorded: usize,
    updates: usize,
}

/// Returns the versions of each key. Keys with only one version are left out, because they show no change.
pub fn versions(writes: &[Write]) -> Vec<Vec<Bytes>> {
    let mut keys: Vec<Vec<Bytes>> = Vec::new();
    for write in writes {
        keys.resize_with(keys.len().max(write.key_id + 1), Vec::new);
        keys[write.key_id].extend(write.value.clone());
    }
    keys.retain(|versions| versions.len() > 1);
    keys
}

impl PodVersions {
    /// `writes` must update at least one key. `pods` is the number of simulated pods.
    pub fn new(writes: &[Write], pods: usize) -> PodVersions {
        PodVersions { recorded: versions(writes), next: 0, pods: vec![Pod::default(); pods] }
    }

    /// Size in bytes of the largest value that [`PodVersions::create`] returns.
    pub fn created_bytes_max(&self) -> usize {
        self.recorded.iter().map(|versions| versions[0].len()).max().unwrap_or(0)
    }

    /// Assigns the next recorded pod to the simulated `pod`, and returns its first version.
    pub fn create(&mut self, pod: usize) -> &[u8] {
        let recorded = self.next;
        self.next = (recorded + 1) % self.recorded.len();
        self.pods[pod] = Pod { recorded, updates: 0 };
        &self.recorded[recorded][0]
    }

    /// Returns the next version of the simulated `pod`.
    pub fn update(&mut self, pod: usize) -> &[u8] {
        let pod = &mut self.pods[pod];
        pod.updates += 1;
        let versions = &self.recorded[pod.recorded];
        let period = 2 * (versions.len() - 1);
        let step = pod.updates % period;
        &versions[step.min(period - step)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::writes::{encode, parse};

    #[test]
    fn pod_steps_between_consecutive_versions_of_one_recorded_pod() {
        let writes = parse(encode("a=1 once=0 b=x a=2 b=y a=3 a"), "").unwrap();
        let mut pods = PodVersions::new(&writes, 2);
        assert_eq!(pods.create(0), b"1");
        assert_eq!(pods.create(1), b"x");
        let mut updates = |pod| (0..6).map(|_| pods.update(pod)[0] as char).collect::<String>();
        assert_eq!(updates(0), "232123");
        assert_eq!(updates(1), "yxyxyx");
        assert_eq!(pods.create(1), b"1");
        assert_eq!(pods.update(1), b"2");
    }
}
