//! The parts of an [`App`] that the simulator needs.

use std::rc::Rc;

use coracle_base::ShardId;
use coracle_engine::core::Blueprint;
use coracle_engine::durable::Workers;
use coracle_shard::directory::Definition;

use super::App;
use crate::durable::stand_in::SimulatedFiles;

/// Makes the state machine of a simulated replica. A fixed shard has no `definition`.
pub fn make_simulated(
    app: &App,
    shard: ShardId,
    definition: Option<&Definition>,
    files: &dyn SimulatedFiles,
    workers: &Rc<dyn Workers>,
) -> Result<Blueprint, String> {
    let (name, parameters) = definition.map_or(("", &[][..]), |it| (&it.kind, &it.parameters));
    app.introduce_kinds();
    app.kind_of(shard, name)?
        .make(shard, parameters, &|durable| Ok(durable.simulated(files, workers.clone())?))
        .map_err(|error| error.to_string())
}
