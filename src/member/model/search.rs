//! Visits every state, breadth first, so that each trace is a shortest one.
//!
//! The steps check safety. Healing is checked afterwards, on the graph of all steps that are no faults.

use std::fmt::Write;
use std::rc::Rc;

use rustc_hash::FxHashMap;

use super::world::{Action, World};
use super::{Model, Violation};

pub struct Counterexample {
    pub violation: Violation,
    pub trace: String,
}

struct Node {
    world: Rc<World>,
    /// The position of the node from which this one was first reached, and how.
    parent: Option<(usize, Action)>,
    /// The nodes that lead here without a fault.
    predecessors: Vec<u32>,
    is_healed: bool,
    has_advice: bool,
    /// There are no more voters than wanted, or it is known and said why they stay.
    is_size_settled: bool,
}

impl Node {
    fn new(world: Rc<World>, parent: Option<(usize, Action)>) -> Node {
        let predecessors = Vec::new();
        Node {
            world,
            parent,
            predecessors,
            is_healed: false,
            has_advice: false,
            is_size_settled: false,
        }
    }
}

/// Returns the number of states.
pub fn search(model: &Model) -> Result<usize, Counterexample> {
    let first = Rc::new(model.first_world.clone());
    let mut positions = FxHashMap::from_iter([(first.clone(), 0)]);
    let (mut nodes, mut at, size) = (vec![Node::new(first, None)], 0, model.setup.wanted_size());
    while let Some(world) = nodes.get(at).map(|node| node.world.clone()) {
        let next = model.successors(&world);
        let node = &mut nodes[at];
        node.is_healed = world.is_healed(size) || next.is_boundary;
        node.has_advice = next.has_advice || next.has_obstacle;
        node.is_size_settled = world.log.cluster.voters().count() <= size
            || next.is_boundary
            || next.has_obstacle
            || (next.has_advice && !world.can_commit());
        for (action, after) in next.steps {
            let after = after.map_err(|violation| {
                let trace = format!("{}{}\n", trace(&nodes, at), describe(&world, &action));
                Counterexample { violation, trace }
            })?;
            let is_fault = after.faults > world.faults;
            let to = *positions.entry(Rc::new(after)).or_insert_with_key(|after| {
                nodes.push(Node::new(after.clone(), Some((at, action))));
                nodes.len() - 1
            });
            if !is_fault {
                nodes[to].predecessors.push(at as u32);
            }
        }
        at += 1;
    }
    let heals = leads_to(&nodes, |node| node.is_healed);
    let advises = leads_to(&nodes, |node| node.has_advice);
    let settles = leads_to(&nodes, |node| node.is_size_settled);
    let stuck = |at: usize| !heals[at] && (!advises[at] || model.setup.must_heal(&nodes[at].world));
    let oversized =
        (0..nodes.len()).find(|at| !settles[*at]).map(|at| (at, Violation::TooManyVoters));
    match oversized.or_else(|| Some(((0..nodes.len()).find(|at| stuck(*at))?, Violation::Stuck))) {
        Some((at, violation)) => Err(Counterexample { violation, trace: trace(&nodes, at) }),
        None => Ok(nodes.len()),
    }
}

/// For each node, whether a goal can be reached from it.
fn leads_to(nodes: &[Node], is_goal: impl Fn(&Node) -> bool) -> Vec<bool> {
    let mut leads: Vec<bool> = nodes.iter().map(is_goal).collect();
    let mut open: Vec<usize> = (0..nodes.len()).filter(|at| leads[*at]).collect();
    while let Some(at) = open.pop() {
        for &from in &nodes[at].predecessors {
            if !std::mem::replace(&mut leads[from as usize], true) {
                open.push(from as usize);
            }
        }
    }
    leads
}

fn trace(nodes: &[Node], at: usize) -> String {
    let mut text = String::new();
    if let Some((parent, action)) = &nodes[at].parent {
        text = trace(nodes, *parent) + &describe(&nodes[*parent].world, action);
    }
    writeln!(text, "\n    {}", nodes[at].world).expect("a string");
    text
}

fn describe(world: &World, action: &Action) -> String {
    let name = |at: &usize| {
        let host = &world.machines[*at].host;
        format!("m{}@{}", host.name, host.address)
    };
    match action {
        Action::Process(at, verb) => format!("{} {verb}", name(at)),
        Action::Fault(at, fault) => format!("{}: {fault:?}", name(at)),
        Action::Interrupted(at, verb, fault) => format!("{} {verb}, midway: {fault:?}", name(at)),
        Action::Leader(step) => format!("the leader: {step:?}"),
        Action::Other(what) => (*what).to_owned(),
    }
}
