//! Deliberate bugs that can be enabled one at a time, to show that the tests detect them. This works like ringd's
//! `src/mutants.rs`, which this crate cannot depend on. Without the `mutants` feature none of it is compiled in. With
//! it, each thread has the one bug chosen by [`set`] or by the environment variable `RINGD_MUTANT`.

/// A deliberate bug for mutation testing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Deliberate bug: recovery treats corruption as the end of the log, instead of failing.
    EndAtFirstDamage,
    /// Deliberate bug: the writer does not zero the remains of a torn batch after a crash.
    TornStays,
    /// Deliberate bug: the writer removes a segment although one of its records is still needed.
    RemoveOneTooMany,
    /// Deliberate bug: recovery treats the old sectors that are left over in a recycled segment file as newly written
    /// data.
    StaleIsWritten,
    /// Deliberate bug: recovery ignores every sector that carries an earlier batch number than expected, as if it were
    /// old data in a recycled file. That is correct only if the batch is no longer part of the log.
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
