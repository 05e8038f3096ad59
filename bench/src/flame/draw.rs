//! Draws folded stacks as an SVG flame graph, with one colour for each part of the program.

use std::collections::BTreeMap;
use std::error::Error;

use inferno::flamegraph::color::{BackgroundColor, Color, PaletteMap, StrokeColor};
use inferno::flamegraph::{self, Direction, Options, TextTruncateDirection};

use super::fold::{LOAD_GENERATOR, NODES, is_state_machine, path_of};

/// The number of samples of each stack. A stack lists its frames from the root on.
pub type Graph = BTreeMap<Vec<String>, u64>;

const LEGEND: &str = "green: state machine, orange: engine and Raft, blue: log and I/O, \
                      purple: server and client, yellow: load, grey: other";

const NO_SAMPLES: &str = r#"<svg xmlns="http://www.w3.org/2000/svg" width="600" height="40">
<text x="10" y="25">No samples: the run used too little processor time.</text>
</svg>
"#;

/// Returns the SVG of `graph`. The roots are at the top, where they need no scrolling.
///
/// # Errors
/// If the renderer rejects the stacks.
pub fn svg(title: &str, graph: &Graph) -> Result<Vec<u8>, Box<dyn Error>> {
    if graph.is_empty() {
        return Ok(NO_SAMPLES.into());
    }
    let (mut palette, mut lines) = (PaletteMap::default(), Vec::new());
    // The frame that spans all roots has no name.
    palette.insert("", colour_of(""));
    for (stack, samples) in graph {
        // Semicolons separate frames, so one in a name such as `[u8; 4]` would split it in two.
        let labels: Vec<_> = stack.iter().map(|name| label_of(name).replace(';', ",")).collect();
        for (label, name) in labels.iter().zip(stack) {
            palette.insert(label, colour_of(name));
        }
        lines.push(format!("{} {samples}", labels.join(";")));
    }
    let mut options = Options::default();
    options.title = format!("{title}: {}", shares(graph));
    options.subtitle = Some(LEGEND.to_owned());
    options.palette_map = Some(&mut palette);
    options.bgcolors = Some(BackgroundColor::Flat(Color::new(255, 255, 255)));
    options.stroke_color = StrokeColor::Color(Color::new(255, 255, 255));
    options.direction = Direction::Inverted;
    // The end of a path says more than its beginning.
    options.text_truncate_direction = TextTruncateDirection::Left;
    let mut svg = Vec::new();
    flamegraph::from_lines(&mut options, lines.iter().map(String::as_str), &mut svg)?;
    Ok(svg)
}

/// Names a method after its type alone, because a narrow frame shows only the end of its label.
fn label_of(name: &str) -> String {
    let Some((owner, method)) = name.rsplit_once(">::") else { return name.to_owned() };
    let in_trait = || Some(owner.strip_prefix('<')?.rsplit_once(" as ")?.0);
    let in_module = || owner.split_once("::<impl ")?.1.rsplit(" for ").next();
    in_trait().or_else(in_module).map_or(name.to_owned(), |owner| format!("{owner}::{method}"))
}

/// Lists each root with its share of the samples.
fn shares(graph: &Graph) -> String {
    let mut roots = BTreeMap::<&str, u64>::new();
    for (stack, samples) in graph {
        *roots.entry(stack.first().map_or("", String::as_str)).or_default() += samples;
    }
    let total = roots.values().sum::<u64>() as f64;
    let share = |(root, samples)| format!("{root} {:.0} %", 100.0 * samples as f64 / total);
    roots.into_iter().map(share).collect::<Vec<_>>().join(", ")
}

/// The crates that replicate and apply entries.
const ENGINE: [&str; 4] =
    ["coracle_base::", "coracle_engine::", "coracle_raft::", "coracle_shard::"];

/// Returns the colour that [`LEGEND`] describes.
fn colour_of(name: &str) -> Color {
    let is_in = |modules: &[&str]| modules.iter().any(|module| path_of(name).starts_with(module));
    let is_layer = is_in(&ENGINE) || is_in(&["coracle::", "coracle_server::"]);
    let is_machine = is_state_machine(name) && !is_layer;
    let (red, green, blue) = if is_machine || is_in(&["coracle_server::kv::"]) {
        (140, 215, 140)
    } else if is_in(&ENGINE) || is_in(&["coracle::node::"]) || name == NODES {
        (250, 175, 110)
    } else if is_in(&["coracle_wal::", "coracle_io::", "io_uring::", "mio::"]) {
        (150, 195, 240)
    } else if is_in(&["coracle::", "coracle_codec::", "coracle_tables::"])
        || is_in(&["coracle_resp::", "coracle_server::"])
    {
        (205, 175, 235)
    } else if is_in(&["coracle_bench::", "coracle_scenarios::"]) || name == LOAD_GENERATOR {
        (245, 225, 120)
    } else {
        (215, 215, 215)
    };
    Color::new(red, green, blue)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn drawn(stacks: &[(&[&str], u64)]) -> String {
        let owned = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        let graph = stacks.iter().map(|&(names, samples)| (owned(names), samples)).collect();
        String::from_utf8(svg("Time <1>", &graph).unwrap()).unwrap()
    }

    #[test]
    fn a_graph_has_the_shares_of_its_roots_and_whole_names() {
        let svg = drawn(&[(&[NODES, "a::f<[u8; 4]>"], 2), (&[NODES], 1), (&[LOAD_GENERATOR], 1)]);
        for text in [
            ">Time &lt;1&gt;: load generator 25 %, nodes 75 %<",
            "<title>nodes (3 samples, 75.00%)</title>",
            "<title>a::f&lt;[u8, 4]&gt; (2 samples, 50.00%)</title>",
        ] {
            assert!(svg.contains(text), "{text}");
        }
    }

    #[test]
    fn names_stay_text() {
        let markup = r#""]]></title><img src="x">&"#;
        let svg = svg(markup, &Graph::from([(vec![markup.to_owned()], 1)])).unwrap();
        let svg = String::from_utf8(svg).unwrap();
        assert!(svg.contains("&lt;img") && !svg.contains("<img"));
    }

    #[test]
    fn methods_are_labelled_with_their_type() {
        for (name, label) in [
            ("<bank::Bank as coracle::typed::Machine>::apply", "bank::Bank::apply"),
            ("<a::List<T> as a::Push<T>>::push", "a::List<T>::push"),
            ("a::apply::<impl a::Replica>::apply", "a::Replica::apply"),
            ("a::<impl a::Read for a::File>::read", "a::File::read"),
            ("a::Core<E>::turn", "a::Core<E>::turn"),
        ] {
            assert_eq!(label_of(name), label);
        }
    }

    #[test]
    fn only_the_state_machine_itself_is_green() {
        let green = colour_of("coracle_server::kv::Store::set");
        assert_eq!(colour_of("<bank::Bank as coracle::typed::Machine>::apply"), green);
        assert_ne!(colour_of("<coracle_engine::Sessions<M> as StateMachine>::apply"), green);
    }

    #[test]
    fn a_profile_without_samples_says_so() {
        assert!(drawn(&[]).contains("No samples"));
    }
}
