//! What `ringd repair` has found: which members are equal, and in what the others differ.
//!
//! Nothing here says who is right. A majority proves nothing, because its members may have copied each other.

use std::fmt::Write;

use crate::text::escape;

/// Maximum number of differences of one kind that are listed. All are counted.
const LISTED_MAX: usize = 20;
/// Maximum number of bytes of a name that are shown.
const NAME_BYTES_MAX: usize = 200;

/// The kinds of data that are compared, in the order of the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Key,
    Revision,
    History,
    Auth,
    User,
    Role,
    Lease,
}

impl Kind {
    const ALL: [Kind; 7] = {
        use Kind::*;
        [Key, Revision, History, Auth, User, Role, Lease]
    };

    fn title(self) -> &'static str {
        match self {
            Kind::Key => "Keys that differ",
            Kind::Revision => "The current revision differs",
            Kind::History => "The hash of all keys and their history differs",
            Kind::Auth => "The state of authentication differs",
            Kind::User => "Users that differ",
            Kind::Role => "Roles that differ",
            Kind::Lease => "Leases that differ",
        }
    }
}

/// One member's data for one name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Item {
    /// The text for the report. It never contains a value.
    pub summary: String,
    /// The part that is compared, but never shown.
    pub digest: Vec<u8>,
}

impl Item {
    pub fn shown(summary: String) -> Item {
        Item { summary, digest: Vec::new() }
    }
}

/// The differences between some members. Its size does not depend on their number.
pub struct Differences {
    names: Vec<String>,
    /// For each member, the index of the first member that has been equal to it so far.
    groups: Vec<usize>,
    counts: [u64; Kind::ALL.len()],
    listed: Vec<(Kind, String)>,
}

/// For each of `values`, the index of the first one that equals it.
fn classes<T: PartialEq>(values: &[T]) -> Vec<usize> {
    let first = |at: usize| (0..at).find(|before| values[*before] == values[at]).unwrap_or(at);
    (0..values.len()).map(first).collect()
}

pub fn all_equal<T: PartialEq>(values: &[T]) -> bool {
    values.iter().all(|value| *value == values[0])
}

impl Differences {
    /// `names` are the names of the members, as they may be printed.
    pub fn new(names: Vec<String>) -> Differences {
        let groups = vec![0; names.len()];
        Differences { names, groups, counts: Default::default(), listed: Vec::new() }
    }

    /// Compares what each member has under `name`, which is empty if there is only one thing of this kind.
    pub fn compare(&mut self, kind: Kind, name: &[u8], items: &[Option<Item>]) {
        if all_equal(items) {
            return;
        }
        let variants = classes(items);
        self.groups = classes(&Vec::from_iter(self.groups.iter().zip(&variants)));
        self.counts[kind as usize] += 1;
        if self.counts[kind as usize] > LISTED_MAX as u64 {
            return;
        }
        let mut text = String::new();
        if !name.is_empty() {
            let shown = escape(&name[..name.len().min(NAME_BYTES_MAX)]).replace('"', "\\\"");
            let rest = if name.len() > NAME_BYTES_MAX { "..." } else { "" };
            let _ = writeln!(text, "  \"{shown}\"{rest}");
        }
        for (first, members) in self.members_by(&variants) {
            let summary = items[first].as_ref().map_or("missing", |item| &item.summary);
            let is_like_earlier = items[first].is_some()
                && items[..first].iter().flatten().any(|earlier| earlier.summary == summary);
            let more = if is_like_earlier { ", with other content" } else { "" };
            let _ = writeln!(text, "    {members}: {summary}{more}");
        }
        self.listed.push((kind, text));
    }

    /// For each class, its first member and the names of all its members.
    fn members_by(&self, classes: &[usize]) -> Vec<(usize, String)> {
        let firsts = (0..classes.len()).filter(|at| classes[*at] == *at);
        let names = |first: usize| {
            let members = self.names.iter().zip(classes).filter(|(_, class)| **class == first);
            members.map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
        };
        firsts.map(|first| (first, names(first))).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }

    /// Whether the members at these indexes have the same data.
    pub fn are_equal(&self, one: usize, other: usize) -> bool {
        self.groups[one] == self.groups[other]
    }

    pub fn text(&self) -> String {
        if self.is_empty() {
            return match &self.names[..] {
                [] => String::new(),
                [only] => format!("There is no other member to compare {only} with.\n"),
                names => format!("These members have the same data: {}\n", names.join(", ")),
            };
        }
        let mut text = String::from("The members differ. Those in one group have the same data:\n");
        for (number, (_, members)) in self.members_by(&self.groups).iter().enumerate() {
            let _ = writeln!(text, "  group {}: {members}", number + 1);
        }
        for kind in Kind::ALL.into_iter().filter(|kind| self.counts[*kind as usize] > 0) {
            let count = self.counts[kind as usize];
            let _ = match kind {
                Kind::Revision | Kind::History | Kind::Auth => writeln!(text, "{}:", kind.title()),
                _ => writeln!(text, "{}: {count}", kind.title()),
            };
            text.extend(self.listed.iter().filter(|it| it.0 == kind).map(|it| it.1.as_str()));
            if count > LISTED_MAX as u64 {
                let _ = writeln!(text, "  and {} more", count - LISTED_MAX as u64);
            }
        }
        if self.counts[Kind::Key as usize] == 0 {
            text.push_str("The current keys are the same on all these members.\n");
        }
        text + "The larger group need not be right: its members may have copied each other.\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_three() -> Differences {
        Differences::new(["a", "b", "c"].map(String::from).into())
    }

    fn items(digests: [u8; 3]) -> [Option<Item>; 3] {
        digests.map(|it| (it != 0).then(|| Item { summary: "version 1".into(), digest: vec![it] }))
    }

    #[test]
    fn members_stay_in_one_group_only_if_they_agree_on_everything() {
        let mut found = of_three();
        found.compare(Kind::Key, b"same", &items([1, 1, 1]));
        assert_eq!(found.text(), "These members have the same data: a, b, c\n");
        found.compare(Kind::Key, b"k", &items([1, 2, 1]));
        assert!(found.are_equal(0, 2) && !found.are_equal(0, 1));
        found.compare(Kind::User, b"u", &items([1, 1, 0]));
        let expected = r#"The members differ. Those in one group have the same data:
  group 1: a
  group 2: b
  group 3: c
Keys that differ: 1
  "k"
    a, c: version 1
    b: version 1, with other content
Users that differ: 1
  "u"
    a, b: version 1
    c: missing
The larger group need not be right: its members may have copied each other.
"#;
        assert_eq!(found.text(), expected);
    }

    #[test]
    fn list_of_differences_is_bounded_and_escaped() {
        let mut found = of_three();
        let key = [&b"\x1b[2J\"\n\xff"[..], &[b'x'; 10_000]].concat();
        (0..1_000).for_each(|_| found.compare(Kind::Key, &key, &items([1, 1, 0])));
        // Differences that are not listed still divide the groups.
        found.compare(Kind::Key, b"last", &items([1, 0, 0]));
        let text = found.text();
        assert!(text.contains(r#"  "\x1b[2J\"\x0a\xffxxx"#) && text.len() < 10_000, "{text}");
        assert!(text.contains("Keys that differ: 1001\n") && text.contains("  and 981 more\n"));
        assert!(!found.are_equal(0, 1));
    }
}
