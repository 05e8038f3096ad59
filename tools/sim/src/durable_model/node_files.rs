//! Opens the machines of a node, and replaces their damaged files in each way that a real node does.

use coracle_base::{NodeId, ShardId};
use coracle_shard::machine::durable::MachineError;
use coracle_shard::machine::extended::ExtendedMachine;
use coracle_shard::on_disk::MachineFiles;

use super::files::Mark;
use super::machine::Machine;
use super::model::{Call, Harm, Model, Shared};
use crate::releases::Program;

/// The files of one node.
pub(crate) struct NodeFiles {
    pub(crate) model: Shared,
    pub(crate) node: NodeId,
    /// Set if the run has several releases.
    pub(crate) program: Option<Program>,
}

impl NodeFiles {
    fn mark(&self, model: &mut Model, shard: ShardId, mark: Mark) {
        let is_rot = model.rot.take_if(|(place, _)| *place == (self.node, shard)).is_some();
        let was_found = model.found_damage.remove(&(self.node, shard));
        if !is_rot
            && model.traps.remove(&self.node).is_none_or(|trap| trap.harm != Harm::Damage)
            && !was_found
        {
            let message = "its files are reported as damaged, but nothing damaged them".to_owned();
            model.keep((self.node, shard), Err(("damage", message)));
        }
        model.files((self.node, shard)).mark = Some(mark);
    }

    /// Begins or ends the repair of shared files, because `shard` is being opened.
    fn repair(&self, model: &mut Model, shard: ShardId) {
        let place = (self.node, shard);
        let is_start = !model.users.keys().any(|(node, _)| *node == self.node);
        if is_start || model.files(place).mark == Some(Mark::Shared) {
            model.repairing.insert(self.node);
        }
        if !model.is_in_use(self.node) && model.repairing.remove(&self.node) {
            let marked = model.files.iter().filter(|((node, _), files)| {
                *node == self.node && files.mark == Some(Mark::Shared)
            });
            for place in Vec::from_iter(marked.map(|(place, _)| *place)) {
                model.note(place, "durable.shared_files_repaired");
                model.files(place).remove();
            }
        }
    }
}

impl MachineFiles for NodeFiles {
    fn open(&self, shard: ShardId) -> Result<Box<dyn ExtendedMachine>, MachineError> {
        let (mut model, place) = (self.model.lock(), (self.node, shard));
        self.repair(&mut model, shard);
        let user = model.begin_use(place);
        model.call(place, Call::Open)?;
        if model.files(place).mark == Some(Mark::Own) {
            model.note(place, "durable.set_aside");
            model.files(place).remove();
        }
        drop(model);
        Ok(Box::new(Machine::open(&self.model, place, self.program, user)))
    }

    fn mark_damaged(&self, shard: ShardId) {
        let model = &mut *self.model.lock();
        let mark = if model.rng.bool() { Mark::Own } else { Mark::InPlace };
        self.mark(model, shard, mark);
    }

    fn mark_shared_damage(&self, shard: ShardId) {
        let model = &mut *self.model.lock();
        match model.repairing.contains(&self.node) {
            true => model.note((self.node, shard), "durable.closed_for_repair"),
            false => self.mark(model, shard, Mark::Shared),
        }
    }

    fn is_marked(&self, shard: ShardId) -> bool {
        self.model.lock().files((self.node, shard)).mark == Some(Mark::InPlace)
    }

    fn unmark(&self, shard: ShardId) -> Result<(), MachineError> {
        let (mut model, place) = (self.model.lock(), (self.node, shard));
        model.note(place, "durable.cleared_in_place");
        model.files(place).remove();
        Ok(())
    }

    fn can_resume(&self, shard: ShardId) -> bool {
        let mut model = self.model.lock();
        model.files((self.node, shard)).mark != Some(Mark::Shared)
            && !(model.repairing.contains(&self.node) && model.is_in_use(self.node))
    }
}
