//! The replicated record of the wanted members and of recent repairs. Only the leader changes it.

use serde::{Deserialize, Serialize};

use super::{SIZES, View, name_order};
use crate::membership::{Cluster, Member};

/// A repair counts towards the alarm for this long.
const RECENT_MS: u64 = 24 * 3_600_000;
/// This many recent repairs of one member raise the alarm.
const REPEATED: usize = 3;
/// Maximum number of recorded repairs.
const REPAIRS_MAX: usize = 32;
/// Maximum length of a name in a [`Resize`].
const NAME_BYTES_MAX: usize = 255;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spec {
    /// The wanted number of members; 0 if none was stored.
    pub size: usize,
    /// The names of the wanted members. If empty, any will do.
    pub names: Vec<String>,
    /// Whether a command has set the size. The flags of the members are then ignored until they all have this size.
    pub is_pinned: bool,
    /// The latest repairs, oldest first.
    pub repairs: Vec<Repair>,
}

/// The replacement of a damaged member by a new one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repair {
    /// The damaged member. It is a learner only if the new one is to stay a learner.
    pub old: Member,
    /// The ID of the new member; 0 until it has asked to join. A self-managed cluster goes by names instead.
    pub new: u64,
    pub unix_ms: u64,
}

impl Repair {
    /// Whether the new member has yet to be added.
    pub(crate) fn is_open(&self, cluster: &Cluster) -> bool {
        cluster.member(self.new).is_none() && !cluster.is_removed(self.new)
    }
}

/// The request of `ringd resize`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resize {
    pub size: usize,
    /// Empty, or `size` names.
    pub names: Vec<String>,
}

impl Resize {
    /// Parses a number, or names with commas between them.
    pub fn parse(text: &str) -> Result<Resize, String> {
        let mut names: Vec<String> = text.split(',').map(|it| it.trim().to_owned()).collect();
        names.sort_by(|a, b| name_order(a).cmp(&name_order(b)));
        let resize = match text.trim().parse() {
            Ok(size) => Resize { size, names: Vec::new() },
            Err(_) => Resize { size: names.len(), names },
        };
        resize.check().map(|()| resize)
    }

    /// Returns the summary if the leader's `view` shows that the members that are not wanted can be stopped.
    pub fn progress(&self, view: &View) -> Result<String, String> {
        let mut names: Vec<&str> = view.members.iter().map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        let (all, spec) = (names.join(", "), &view.spec);
        let are_wanted = names
            .iter()
            .all(|name| self.names.is_empty() || self.names.iter().any(|it| it == name));
        let is_reached = are_wanted && names.len() == self.size;
        // The leader forgets the names once it has these members.
        if spec.size != self.size
            || (spec.names != self.names && !(is_reached && spec.names.is_empty()))
        {
            return Err("waiting for the leader to store the size".to_owned());
        }
        if !are_wanted || names.len() > self.size || !view.is_settled {
            let obstacle =
                if view.obstacle.is_empty() { "removing the others" } else { &view.obstacle };
            return Err(format!("the members are {all}: {obstacle}"));
        }
        let rest = if is_reached { "" } else { "; new members join when they start" };
        Ok(format!("the wanted size is {}; the members are {all}{rest}", self.size))
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let is_bad = |(at, name): (usize, &String)| {
            !(1..=NAME_BYTES_MAX).contains(&name.len()) || self.names[..at].contains(name)
        };
        if !SIZES.contains(&self.size) || ![0, self.size].contains(&self.names.len()) {
            Err(format!("a cluster has 1, 3, 5 or 7 members, not {}", self.size))
        } else if self.names.iter().enumerate().any(is_bad) {
            Err("a name is empty, too long or given twice".to_owned())
        } else {
            Ok(())
        }
    }
}

impl Spec {
    pub fn encode(&self) -> Vec<u8> {
        // This cannot fail: there are only strings, numbers and lists.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub fn decode(bytes: &[u8]) -> Option<Spec> {
        serde_json::from_slice(bytes).ok()
    }

    /// The repair that replaces the member `id`.
    pub fn repair_of(&self, id: u64) -> Option<&Repair> {
        self.repairs.iter().find(|repair| repair.old.id == id)
    }

    /// Whether `member` is a learner that replaces a voter.
    pub(crate) fn replaces_voter(&self, member: &Member) -> bool {
        self.repairs.iter().any(|repair| repair.new == member.id && !repair.old.is_learner)
    }

    pub(super) fn with_repair(&self, member: &Member, unix_ms: u64) -> Spec {
        let is_learner = member.is_learner && !self.replaces_voter(member);
        let old = Member { is_learner, client_urls: Vec::new(), ..member.clone() };
        let mut spec = self.clone();
        spec.repairs.push(Repair { old, new: 0, unix_ms });
        spec.repairs.drain(..spec.repairs.len().saturating_sub(REPAIRS_MAX));
        spec
    }

    /// Ends the repairs whose new member is not in `cluster` yet. Returns `None` if there are none.
    pub(crate) fn without_open_repairs(&self, cluster: &Cluster) -> Option<Spec> {
        let mut spec = self.clone();
        spec.repairs.retain(|repair| cluster.member(repair.old.id).is_none());
        for repair in &mut spec.repairs {
            if repair.is_open(cluster) {
                // A removed ID marks the repair as used, also for release 0.3.0.
                repair.new = repair.old.id;
            }
        }
        (spec != *self).then_some(spec)
    }

    fn recent_repairs_of(&self, name: &str, unix_ms: u64) -> usize {
        let recent =
            self.repairs.iter().filter(|it| unix_ms.saturating_sub(it.unix_ms) < RECENT_MS);
        recent.filter(|repair| repair.old.name == name).count()
    }

    /// The highest number of repairs of one member in the last day.
    pub fn recent_repairs(&self, unix_ms: u64) -> usize {
        let counts = self.repairs.iter().map(|it| self.recent_repairs_of(&it.old.name, unix_ms));
        counts.max().unwrap_or(0)
    }

    pub(super) fn is_repeated(&self, name: &str, unix_ms: u64) -> bool {
        self.recent_repairs_of(name, unix_ms) >= REPEATED
    }
}
