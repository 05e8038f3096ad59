//! The items that the tools and tests of this workspace need. They may change in any release.

pub use coracle_codec::key::Decode;

pub use crate::app::internals::make_simulated;
pub use crate::app::reports::describe_in;
pub use crate::catalog::machine as catalog_machine;
pub use crate::client::{ClientEnv, LocalClient, layers_of};
pub use crate::durable::stand_in::{SimulatedFiles, StandIn};
pub use crate::handle::producer::checked_producer;
pub use crate::handle::{knows_form, unchecked_shard};
pub use crate::node::{
    CatalogHost, Switchboard, data_dir, layers_on, run_catalog, run_couriers, stored_node,
};

/// The parts of backups, for `coraclectl`.
pub mod backup {
    pub use crate::backup::connection::{Nodes, Port, Setback};
    pub use crate::backup::fetch::{Event, Fetcher, Sink};
    pub use crate::backup::files::create_dir;
    pub use crate::backup::one_shard::restore_shard;
    pub use crate::backup::progress::Meter;
    pub use crate::backup::protocol::decode_any;
    pub use crate::backup::repository::describe;
    pub use crate::backup::take::take;
}

/// The private parsers, for the fuzz targets.
pub mod fuzzing {
    pub use coracle_io::credentials::decode_text;

    pub use crate::node::fuzzing::*;
    pub use crate::typed::fuzzing::*;
}

/// Machines whose rules are in another language.
pub mod hosted {
    #[cfg(feature = "store")]
    pub use crate::app::hosted_kind;
    pub use crate::typed::HostedProgram;
    pub use crate::typed::hosted::{
        EncodedKey, Host, Hosted, HostedTable, Hosting, numbered_timer, report_unreadable,
        timer_number,
    };
}

/// Calling a typed machine without its Rust types.
pub mod untyped {
    pub use crate::handle::untyped::{RequestShapes, find_fixed, is_typed, result_of};
    pub use crate::typed::name_by_key;
}

/// Reading the tables of a shard without the program that defines them.
pub mod inspection {
    pub use crate::inspection::{Page, Request, TableName, inspect};
}

/// The parts of the store, for `coraclectl` and the fuzz targets.
#[cfg(feature = "store")]
pub mod store {
    pub use crate::store::changes::change_of_event;
    pub use crate::store::fuzzing::*;
    pub use crate::store::stand_in::in_memory;
}
