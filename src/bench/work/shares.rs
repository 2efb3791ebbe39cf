//! The kinds of requests of the `kubernetes` workload, and how often it sends each.

use super::super::random::Random;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    LeaseUpdate,
    PodUpdate,
    PodCreate,
    PodDelete,
    Get,
    List,
    Count,
}

/// Each kind with its name in `--shares`, and its default share in percent. Node lease renewals make up most writes of an idle
/// Kubernetes cluster. Most pod changes are updates, as in etcd's robustness tests.
const KINDS: [(Kind, &str, u32); 7] = [
    (Kind::LeaseUpdate, "lease-update", 40),
    (Kind::PodUpdate, "pod-update", 25),
    (Kind::PodCreate, "pod-create", 4),
    (Kind::PodDelete, "pod-delete", 4),
    (Kind::Get, "get", 25),
    (Kind::List, "list", 1),
    (Kind::Count, "count", 1),
];

impl Kind {
    pub fn numbered(number: u64) -> Option<Kind> {
        KINDS.iter().map(|(kind, ..)| *kind).find(|kind| *kind as u64 == number)
    }
}

/// The weight of each of [`KINDS`]. At least one is above 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares([u32; KINDS.len()]);

impl Default for Shares {
    fn default() -> Shares {
        Shares(KINDS.map(|(.., share)| share))
    }
}

impl Shares {
    /// Parses a list such as `get=3,list=1`. The kinds that it leaves out are not sent.
    pub fn parse(text: &str) -> Result<Shares, String> {
        let mut shares = [0; KINDS.len()];
        for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
            let (name, weight) = item.split_once('=').unwrap_or((item, ""));
            let at = KINDS.iter().position(|(_, known, _)| *known == name).ok_or_else(|| {
                format!("{name} is not one of {}", KINDS.map(|(_, name, _)| name).join(", "))
            })?;
            shares[at] = weight.parse().map_err(|_| format!("{name} needs = and a number"))?;
        }
        match shares.iter().any(|share| *share > 0) {
            true => Ok(Shares(shares)),
            false => Err("one weight must be above 0".to_owned()),
        }
    }

    pub fn draw(&self, random: &mut Random) -> Kind {
        let mut rest = random.below(self.0.iter().copied().map(u64::from).sum());
        for ((kind, ..), share) in KINDS.into_iter().zip(self.0.map(u64::from)) {
            if rest < share {
                return kind;
            }
            rest -= share;
        }
        unreachable!("the number is below the sum of the shares")
    }
}
