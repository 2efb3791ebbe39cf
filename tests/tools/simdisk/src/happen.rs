//! The effects of disk operations when they complete, fail or are interrupted by a power loss.

use super::{Disk, File, Op, SECTOR};

/// Which unsynced data a power loss destroys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// All unsynced operations are lost.
    All,
    /// Nothing is lost, not even operations whose completion was never reported.
    None,
    /// Each operation is either fully applied or lost.
    Whole,
    /// Each sector of each write is kept or lost independently.
    Sectors,
    /// Each sector of each unsynced write is kept, lost or only partly written. Partly written sectors are worse than
    /// what ringd assumes of a real disk.
    Torn,
    /// The first sector of each unsynced write is lost. Each of its other sectors is kept or lost at random.
    Head,
    /// Exactly one sector of each write is lost.
    OneSector,
    /// Sector n of each unsynced write is kept if bit n of this mask is set, and lost otherwise.
    Exactly(u64),
}

impl Loss {
    /// The kinds of data loss at a power failure that crash tests try by default.
    pub const USUAL: [Loss; 5] = [Loss::All, Loss::None, Loss::Whole, Loss::Sectors, Loss::Torn];

    /// Decides whether an unfinished or unsynced operation other than a write, such as a truncation, survives the power
    /// loss. `below(n)` returns a random number less than `n`.
    fn happens(self, below: &mut dyn FnMut(u64) -> u64) -> bool {
        match self {
            Loss::All => false,
            Loss::None => true,
            _ => below(2) == 0,
        }
    }

    /// Simulates a write of `data` that a power loss interrupts: copies only the surviving sectors to `place`, the
    /// write's range in the file. `below(n)` returns a random number less than `n`.
    fn write(self, place: &mut [u8], data: &[u8], below: &mut dyn FnMut(u64) -> u64) {
        let one = below(data.len().div_ceil(SECTOR) as u64) as usize;
        let whole = self == Loss::None || (self == Loss::Whole && below(2) == 0);
        for (nth, (place, sector)) in place.chunks_mut(SECTOR).zip(data.chunks(SECTOR)).enumerate()
        {
            let arrived = match self {
                Loss::All => false,
                Loss::None | Loss::Whole => whole,
                Loss::Sectors => below(2) == 0,
                Loss::Head => nth > 0 && below(2) == 0,
                Loss::OneSector => nth != one,
                Loss::Exactly(bits) => bits >> nth & 1 == 1,
                Loss::Torn => {
                    let kept = match below(8) {
                        0..4 => sector.len(),
                        4 => below(sector.len() as u64) as usize,
                        _ => 0,
                    };
                    place[..kept].copy_from_slice(&sector[..kept]);
                    false
                }
            };
            if arrived {
                place.copy_from_slice(sector);
            }
        }
    }
}

impl Disk {
    /// Applies an operation that completed successfully.
    pub(super) fn happen(&mut self, op: &Op) {
        if let Op::Create { file, bytes } = op {
            let content = match self.spare(*bytes) {
                Some(spare) => {
                    self.recycled += 1;
                    self.spares.remove(spare)
                }
                None => vec![0; *bytes as usize],
            };
            let former = self.files.insert(*file, File::of(content));
            assert!(former.is_none(), "{file:?} was there when it was created");
            return;
        }
        if let Op::Remove { file } = op {
            let removed = self.files.remove(file);
            let removed = removed.unwrap_or_else(|| panic!("{file:?} was not there to be removed"));
            if self.spares.len() < self.spares_max {
                self.spares.push(removed.durable);
            }
            return;
        }
        let file = self.files.get_mut(&op.file()).expect("the file is there");
        match op {
            Op::Write { offset, data, durable, .. } => {
                file.show(*offset, data);
                if *durable {
                    let at = *offset as usize;
                    file.durable[at..at + data.len()].copy_from_slice(data);
                } else {
                    file.unsynced.push((*offset, data.clone()));
                }
            }
            Op::Sync { .. } => file.settle(),
            Op::Grow { bytes, .. } => {
                file.settle();
                let len = file.seen.len();
                assert!(*bytes > len as u64, "growing must lengthen the file");
                file.durable.resize(*bytes as usize, 0);
                file.seen.resize(*bytes as usize, 0);
                file.show(len as u64, &vec![0; *bytes as usize - len]);
            }
            Op::Truncate { bytes, .. } => {
                file.seen.truncate(*bytes as usize);
                file.cut = Some(*bytes);
            }
            Op::Create { .. } | Op::Remove { .. } => {}
        }
    }

    /// Applies a random part of a failed operation.
    pub(super) fn happen_in_part(&mut self, op: &Op, below: &mut dyn FnMut(u64) -> u64) {
        match op {
            Op::Write { file, offset, data, .. } => {
                let file = self.files.get_mut(file).expect("the file is there");
                let at = *offset as usize;
                Loss::Sectors.write(&mut file.durable[at..at + data.len()], data, below);
                // The page cache may show the whole write, whatever reached the disk.
                file.show(*offset, data);
            }
            Op::Sync { file } => {
                let file = self.files.get_mut(file).expect("the file is there");
                // The kernel marks the pages clean, so no later sync writes what this one missed.
                for (offset, data) in std::mem::take(&mut file.unsynced) {
                    let at = offset as usize;
                    Loss::Sectors.write(&mut file.durable[at..at + data.len()], &data, below);
                }
            }
            other if below(2) == 0 => self.happen(other),
            _ => {}
        }
    }

    /// Simulates a power loss and reboot.
    pub fn crash(&mut self, loss: Loss, below: &mut dyn FnMut(u64) -> u64) {
        for outstanding in std::mem::take(&mut self.outstanding) {
            match outstanding.op {
                Op::Write { file, offset, data, .. } => {
                    let file = self.files.get_mut(&file).expect("the file is there");
                    file.unsynced.push((offset, data));
                }
                Op::Sync { .. } => {}
                Op::Truncate { file, bytes } => {
                    self.files.get_mut(&file).expect("the file is there").cut = Some(bytes);
                }
                op if op.needs_space() && self.is_full_for(0, &op) => {}
                Op::Grow { file, bytes } if loss.happens(below) => {
                    let file = self.files.get_mut(&file).expect("the file is there");
                    let len = file.durable.len().max(bytes as usize);
                    file.durable.resize(len, 0);
                }
                op if matches!(op, Op::Create { .. } | Op::Remove { .. })
                    && loss.happens(below) =>
                {
                    self.happen(&op);
                }
                _ => {}
            }
        }
        for file in self.files.values_mut() {
            let mut writes = std::mem::take(&mut file.unsynced);
            // The disk may reorder writes that no sync separates.
            for index in (1..writes.len()).rev() {
                writes.swap(index, below(index as u64 + 1) as usize);
            }
            for (offset, data) in writes {
                let at = offset as usize;
                loss.write(&mut file.durable[at..at + data.len()], &data, below);
            }
            if let Some(bytes) = file.cut.take().filter(|_| loss.happens(below)) {
                file.durable.truncate(bytes as usize);
            }
            file.seen.clone_from(&file.durable);
            file.mirror = None;
        }
    }

    /// Simulates a process restart without a power loss. Operations in flight may or may not take effect, and completed
    /// ones become durable because the new process syncs them. Data that a failed sync left only in the page cache
    /// disappears, because the new process bypasses that cache.
    pub fn restart(&mut self, below: &mut dyn FnMut(u64) -> u64) {
        for outstanding in std::mem::take(&mut self.outstanding) {
            self.happen_in_part(&outstanding.op, below);
        }
        for file in self.files.values_mut() {
            file.settle();
            file.seen.clone_from(&file.durable);
            file.mirror = None;
        }
    }
}
