//! Chooses the chain from which a moment is restored.
//!
//! Chains overlap after the last uploads of a deposed leader, and then have the same entries. They also overlap if a
//! copy of a member has run beside the original, and then they differ. Only their entries tell the two cases apart.

use bytes::Bytes;

use super::catalog::Chain;
use super::names::Point;
use super::plan::{Plan, Target};
use super::replay::Source;
use super::times::{self, Occurs, TOLERANCE_MS};
use crate::apply::envelope;

/// How far the clocks of two members are assumed to differ at most.
const CLOCK_SKEW_MS: u64 = 5_000;

/// Positions refer to the chains that [`choose`] was given.
#[derive(Debug)]
pub enum Choice {
    None,
    One(usize, Box<Plan>),
    /// These two chains have different entries, or their times contradict their revisions. Either may be the one that is
    /// meant.
    Rivals(usize, usize),
}

/// Finds the chain for `target` among the `chains` of a timeline. It reads a segment for each overlap.
pub fn choose(source: &mut Source<'_>, chains: &[Chain], target: Target) -> Result<Choice, String> {
    if let Target::Time(ms) = target
        && chains.iter().any(|chain| matches!(times::find(chain, ms), Occurs::Repeatedly(..)))
    {
        return Ok(Choice::None);
    }
    let plans: Vec<Option<Plan>> = chains.iter().map(|chain| Plan::new(chain, target)).collect();
    let Some(mut best) = plans.iter().rposition(Option::is_some) else { return Ok(Choice::None) };
    // A chain that continues the best one is better, whatever the clocks say.
    for other in 0..chains.len() {
        let (chain, known) = (&chains[other], &chains[best]);
        let is_next = follows(chain, known)
            && known.last_ms() <= chain.last_ms().saturating_add(CLOCK_SKEW_MS);
        if plans[other].is_some() && (is_next || continues(source, chain, known)?) {
            best = other;
        }
    }
    let Some(plan) = &plans[best] else { return Ok(Choice::None) };
    for (other, chain) in chains.iter().enumerate().filter(|(other, _)| *other != best) {
        let competes = match (&plans[other], target) {
            (Some(it), _) if (it.snapshot, &it.segments) == (plan.snapshot, &plan.segments) => {
                false
            }
            (Some(_), Target::Revision(_) | Target::Index(_)) if !follows(&chains[best], chain) => {
                true
            }
            (Some(_), Target::Time(ms)) => {
                let first_ms = chains[best].root().ms;
                !follows(&chains[best], chain)
                    || ms < first_ms
                    || times::highest_ms(chain).saturating_sub(first_ms) > TOLERANCE_MS
            }
            (None, Target::Time(ms)) if ms < chain.root().ms => false,
            // An old disk that was booted may have overtaken the original.
            (_, Target::Latest | Target::Time(_))
                if !follows(&chains[best], chain) && !follows(chain, &chains[best]) =>
            {
                true
            }
            // The best chain has the later times because of a wrong clock, or because an old disk was booted.
            (_, Target::Latest | Target::Time(_))
                if chains[best].lacks(chain.last_index(), chain.last_revision()) =>
            {
                true
            }
            _ => ran_together(chain, &chains[best]),
        };
        let is_after_gap =
            matches!(target, Target::Latest | Target::Time(_)) && follows(&chains[best], chain);
        let competes = competes || (is_after_gap && contradicts(source, &chains[best], chain)?);
        let is_part = competes && continues(source, &chains[best], chain)?;
        if competes && !is_part && !continues(source, chain, &chains[best])? {
            return Ok(Choice::Rivals(other, best));
        }
    }
    Ok(Choice::One(best, Box::new(plan.clone())))
}

/// Whether `later` begins where `earlier` ends, or after a gap.
fn follows(later: &Chain, earlier: &Chain) -> bool {
    later.root().at.index >= earlier.last_index()
        && later.root().revision >= earlier.last_revision()
        && !earlier.is_forked
}

/// Whether two chains were written at the same time, rather than one after the other.
fn ran_together(a: &Chain, b: &Chain) -> bool {
    let shares_indexes = a.root().at.index < b.last_index() && b.root().at.index < a.last_index();
    let margin_ms = if shares_indexes { 0 } else { CLOCK_SKEW_MS };
    a.root().ms.max(b.root().ms).saturating_add(margin_ms) <= a.last_ms().min(b.last_ms())
}

/// Whether the entries of `longer` pass through the end of `shorter`.
pub(super) fn continues(
    source: &mut Source<'_>,
    longer: &Chain,
    shorter: &Chain,
) -> Result<bool, String> {
    let end = shorter.end();
    if longer == shorter {
        return Ok(false);
    }
    let Some((term, data)) = &entry(source, longer, end.index)? else { return Ok(false) };
    Ok(match end.is_root() {
        false => end == Point::after(end.index, *term, data),
        // Such a point names only the term. A later snapshot is that of a member whose disk was rolled back.
        true => {
            end == Point::root(end.index, *term)
                && shorter.last_ms() <= longer.last_ms().saturating_add(CLOCK_SKEW_MS)
        }
    })
}

/// Whether the objects show that the uploader of `later` has had other entries than `earlier`.
fn contradicts(source: &mut Source<'_>, later: &Chain, earlier: &Chain) -> Result<bool, String> {
    // Entries have led to any other first snapshot, so damage alone is no reason to doubt it.
    compare_terms(source, later, earlier)
        .or_else(|error| if later.root().at.is_root() { Err(error) } else { Ok(false) })
}

fn compare_terms(source: &mut Source<'_>, later: &Chain, earlier: &Chain) -> Result<bool, String> {
    let (terms, end) = (source.manifest(later.root())?.terms, earlier.last_index());
    let (Some(term), Some(snapshot)) = (terms.term_at(end), earlier.snapshots().last()) else {
        return Ok(false);
    };
    if source.manifest(snapshot)?.terms.contradicts(snapshot.at.index, &terms)
        || entry(source, earlier, end)?.is_some_and(|it| it.0 != term)
    {
        return Ok(true);
    }
    let Some((index, id)) = terms.proposal_of(end) else { return Ok(false) };
    // The archive has no data of a membership change.
    Ok(entry(source, earlier, index)?
        .is_some_and(|(_, data)| ![0, id].contains(&envelope::id_of(&data))))
}

/// Reads the term and the data of an entry, if `chain` has it.
fn entry(
    source: &mut Source<'_>,
    chain: &Chain,
    index: u64,
) -> Result<Option<(u64, Bytes)>, String> {
    let segment =
        chain.segments.iter().find(|it| (it.from.index + 1..=it.to.index).contains(&index));
    let Some(segment) = segment else { return Ok(None) };
    let (name, content) = source.segment_or_merged(*segment)?;
    Ok(content.entries.into_iter().nth((index - name.from.index - 1) as usize))
}
