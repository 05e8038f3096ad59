//! A node without data reads the data directories beside its own.

use std::fs;

use crate::nodes::Nodes;

/// A node warned of damage when its neighbour had written only one of the two copies of a file.
#[test]
fn only_the_owner_of_a_directory_warns_about_its_files() {
    let mut nodes = Nodes::prepare(1);
    (1..=2).for_each(|id| nodes.start_with(id, &nodes.naming(2)));
    nodes.wait_for_a_write(1);
    nodes.kill_all();
    nodes.wipe(2);
    fs::remove_file(nodes.data_dir(1).join("members.toml")).unwrap();
    fs::write(nodes.data_dir(1).join("coracle.toml"), "").unwrap();

    nodes.start_with(2, &nodes.alone(2));
    nodes.wait_for_output(2, "has the data of node 1");
    let output = nodes.node(2).output();
    assert!(!output.contains("damaged"), "{output}");

    nodes.start_with(1, &nodes.alone(1));
    nodes.wait_for_output(1, "members.toml is missing, damaged");
}
