//! Tests of the store under kills, lost disks, full disks and damaged files. Each node runs in its
//! own process.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `CORACLE_STORE_KILLS` | minimum number of nodes that are killed | 6 |
//! | `CORACLE_FAULT_SEED` | seed for the kills and the operations | 1, but random for the model |

mod cluster;
mod damage;
mod full_disk;
mod kills;
mod load;
mod logic;
mod model;
mod neighbours;
mod node;
mod rebuilds;
