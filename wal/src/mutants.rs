//! Deliberate bugs that can be enabled one at a time, to show that the tests detect them. This works like ringd's
//! `src/mutants.rs`, which this crate cannot depend on. Without the `mutants` feature none of it is compiled in. With
//! it, each thread has the one bug chosen by [`set`] or by the environment variable `RINGD_MUTANT`.

/// A deliberate bug for mutation testing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Recovery treats the first position without a valid batch as the end of the log, even if it is corruption.
    EndAtFirstDamage,
    /// A torn batch is not zeroed.
    TornStays,
    /// A segment is removed although one of its records is still needed.
    RemoveOneTooMany,
    /// Stale sectors in a recycled file count as written.
    StaleIsWritten,
    /// A sector of any earlier batch counts as stale, even if that batch is still in the log.
    AnyOlderIsStale,
}

impl Mutant {
    pub const ALL: &[Mutant] = &[
        Mutant::EndAtFirstDamage,
        Mutant::TornStays,
        Mutant::RemoveOneTooMany,
        Mutant::StaleIsWritten,
        Mutant::AnyOlderIsStale,
    ];
}

#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub const fn is_on(_: Mutant) -> bool {
    false
}

#[cfg(feature = "mutants")]
pub use switch::{is_on, set};

#[cfg(feature = "mutants")]
mod switch {
    use super::Mutant;
    use std::cell::Cell;

    thread_local! {
        static ON: Cell<Option<Mutant>> = Cell::new(from_environment());
    }

    fn from_environment() -> Option<Mutant> {
        let name = std::env::var("RINGD_MUTANT").ok()?;
        Mutant::ALL.iter().copied().find(|mutant| format!("{mutant:?}") == name)
    }

    pub fn is_on(mutant: Mutant) -> bool {
        ON.get() == Some(mutant)
    }

    /// Enables one bug on this thread and disables all others. `None` disables all.
    pub fn set(mutant: Option<Mutant>) {
        ON.set(mutant);
    }
}
