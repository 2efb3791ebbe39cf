//! Mutants that bring back unsafe rules of release 0.3.0. They are checks of the form `if mutants::follows(OldRule::...)`,
//! and compile to nothing like the others. Several can be on at once, because some losses need more than one.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldRule {
    /// A page of the store is verified once, and then trusted for ever.
    PageTrustedForEver,
    /// A member that differs from the majority is replaced, although no checksum has failed.
    MajorityIsRight,
    /// A member with a damaged store is removed and added again.
    DamagedStoreReplacesMember,
    /// The alarm CORRUPT stays after its damage is gone.
    CorruptStays,
    /// A member forgets at a restart that it has lost acknowledged writes.
    LossForgotten,
    /// Members with different committed entries accept each other.
    ForksMix,
    /// A copied or rolled-back data directory is accepted.
    CopiesAccepted,
    /// The leader believes any process that asks for a member's replacement.
    AnyRequestBelieved,
    /// A member is removed for a repair although its disk has no room for a second copy.
    RoomNotChecked,
    /// A member with a damaged log never reads it again.
    LogNeverReadAgain,
    /// `--ringd-restore-backup=latest` founds an empty cluster if it finds no backup.
    LatestFoundsEmpty,
    /// Two clusters with one secret ignore each other.
    OtherClusterIgnored,
    /// Data that is set aside always replaces the earlier copy.
    AsideOverwritten,
    /// A repair stays open after the members were changed by hand.
    RepairOutlivesChange,
    /// An empty process replaces the member with its name after a few seconds of silence.
    NameIsEnough,
    /// The entries that a leader replaces are gone, although a rollback may have hidden their commit.
    DroppedEntriesForgotten,
    /// Nobody compares the entries of a member that is replaced, so a fork's writes go aside without an alarm.
    ReplacedMemberNotCompared,
}

#[cfg(not(any(test, feature = "mutants")))]
#[inline(always)]
pub(crate) const fn follows(_: OldRule) -> bool {
    false
}

#[cfg(any(test, feature = "mutants"))]
thread_local! {
    static ON: std::cell::Cell<&'static [OldRule]> = const { std::cell::Cell::new(&[]) };
}

#[cfg(any(test, feature = "mutants"))]
pub(crate) fn follows(rule: OldRule) -> bool {
    ON.get().contains(&rule)
}

/// Makes this thread follow `rules`, and no others.
#[cfg(any(test, feature = "mutants"))]
pub fn set(rules: &'static [OldRule]) {
    ON.set(rules);
}
