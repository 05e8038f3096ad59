//! Draws curves and bars, with their axes and legends.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub(super) type Point = (f64, f64);
type Curves = BTreeMap<String, Vec<Point>>;

/// A labelled span of time, in seconds.
#[derive(Debug, PartialEq, Deserialize, Serialize)]
pub(super) struct Mark {
    pub(super) from: f64,
    pub(super) to: f64,
    pub(super) label: String,
}

/// A throughput beside that of its floor.
#[derive(Debug, PartialEq, Deserialize, Serialize)]
pub(super) struct Bar {
    pub(super) name: String,
    pub(super) per_second: f64,
    pub(super) floor_per_second: f64,
}

/// Pixel positions of the lowest and the highest value on each axis.
const X: [f64; 2] = [56.0, 450.0];
const Y: [f64; 2] = [234.0, 10.0];

const COLOURS: [&str; 6] = ["#2b7bd6", "#e0701a", "#2a9d62", "#b45fc9", "#d6455d", "#8a8f98"];

/// The series that marks the best step of a sweep. It is drawn as a ring, not as a line.
pub const BEST_STEP: &str = "step with the highest sustained rate";
/// The series that marks the steps of a sweep that were not sustained, also as rings.
pub const REJECTED_STEPS: &str = "steps that did not count";

/// The kind of chart. Latencies are in microseconds and times in seconds. A percentile is given as
/// its number of nines, so 3 means 99.9%. A page shows the kinds in this order.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
pub(super) enum Axes {
    LatencyByRate,
    RateOverTime,
    LatencyOverTime,
    LatencyByPercentile,
}

/// The tick marks of an axis: at least two values with their labels, in ascending order.
struct Ticks(Vec<(f64, String)>);

impl Ticks {
    /// Returns ticks from 0 in round steps.
    fn linear(highest: f64, label: fn(f64) -> String) -> Self {
        let highest = highest.clamp(1.0, 1e12);
        let mut steps =
            (0..=12).flat_map(|power| [1.0, 2.0, 5.0].map(|digit| digit * 10_f64.powi(power)));
        let step = steps.find(|step| step * 6.0 >= highest).unwrap_or(highest);
        Self(
            (0..=(highest / step).ceil() as u32)
                .map(|count| f64::from(count) * step)
                .map(|value| (value, label(value)))
                .collect(),
        )
    }

    /// Returns ticks at the powers of ten that enclose a range, given as logarithms of
    /// microseconds.
    fn decades(lowest: f64, highest: f64) -> Self {
        let (first, last) = (lowest.clamp(0.0, 7.0) as u32, highest.clamp(0.0, 8.0).ceil() as u32);
        let label = |power: u32| {
            format!("{} {}", 10_u32.pow(power % 3), ["µs", "ms", "s"][power as usize / 3])
        };
        Self((first..=last.max(first + 1)).map(|power| (power.into(), label(power))).collect())
    }

    /// Adds ticks at two and five times each power of ten, if there is room for them.
    fn subdivided(self) -> Self {
        if self.0.len() > 4 {
            return self;
        }
        let mut ticks = Vec::from_iter(self.0.iter().flat_map(|(power, label)| {
            let label = |digit: u8| label.replacen('1', &digit.to_string(), 1);
            [1, 2, 5].map(|digit| (power + f64::from(digit).log10(), label(digit)))
        }));
        ticks.truncate(ticks.len() - 2);
        Self(ticks)
    }

    fn pixel(&self, value: f64, [from, to]: [f64; 2]) -> f64 {
        let (first, last) = (self.0[0].0, self.0[self.0.len() - 1].0);
        (from + (value - first) / (last - first) * (to - from)).round()
    }
}

fn percentile(nines: f64) -> String {
    format!("p{:.*}", (nines as usize).saturating_sub(2).min(9), 100.0 - 10_f64.powf(2.0 - nines))
}

fn count(value: f64) -> String {
    match value {
        1e6.. => format!("{}M", value / 1e6),
        1e3.. => format!("{}k", value / 1e3),
        _ => value.to_string(),
    }
}

/// Formats a figure with two significant digits, as in `1.3M`, `670k` or `0.42`.
pub fn rounded(value: f64) -> String {
    let (value, suffix) = match format!("{value:.1e}").parse().unwrap_or(value) {
        value @ 1e6.. => (value / 1e6, "M"),
        value @ 1e3.. => (value / 1e3, "k"),
        value => (value, ""),
    };
    let decimals = if value > 0.0 { (1.0 - value.log10().floor()) as usize } else { 0 };
    format!("{value:.decimals$}{suffix}")
}

/// Draws each throughput above its floor. Rates differ a hundredfold, so each has its own scale.
pub(super) fn bars(bars: &[Bar], earlier: &[Bar]) -> String {
    let series = [("Coracle", COLOURS[0]), ("floor", COLOURS[5]), ("earlier run", COLOURS[1])];
    let group = |bar: &Bar| {
        let mut rates = vec![bar.per_second, bar.floor_per_second];
        rates.extend(earlier.iter().find(|it| it.name == bar.name).map(|it| it.per_second));
        let highest = rates.iter().copied().fold(1.0, f64::max);
        let lines = rates.into_iter().zip(series).map(|(rate, (_, colour))| {
            let (width, label) = (100.0 * rate / highest, rounded(rate));
            format!(r#"<i style="background:{colour};width:{width:.0}%"></i>{label}<br>"#)
        });
        format!("<dt>{}</dt><dd>{}</dd>", escape(&bar.name), String::from_iter(lines))
    };
    let groups: String = bars.iter().map(group).collect();
    let used = &series[..if earlier.is_empty() { 2 } else { 3 }];
    let legend: String = used.iter().map(|(name, colour)| key(name, colour)).collect();
    let note = "The floor only copies, sends and writes. Each load has its own scale.";
    format!("<dl>{groups}</dl><p>{legend}</p><small>{note}</small>")
}

/// Returns one entry of a legend.
fn key(name: &str, colour: &str) -> String {
    format!(r#"<span style="border-color:{colour}">{}</span> "#, escape(name))
}

/// Draws a chart. The curves of `earlier` are dashed. Only charts over time show the `marks`.
pub(super) fn draw(
    axes: Axes,
    curves: &Curves,
    earlier: Option<&Curves>,
    marks: &[Mark],
) -> String {
    let is_over_time = matches!(axes, Axes::LatencyOverTime | Axes::RateOverTime);
    let marks = if is_over_time { marks } else { &[] };
    let scaled =
        |&(x, y): &Point| (x, if axes == Axes::RateOverTime { y } else { y.max(1.0).log10() });
    let all = || [curves].into_iter().chain(earlier).flat_map(Curves::values).flatten().map(scaled);
    let (widest, highest) =
        all().fold((0.0, 0.0), |most: Point, (x, y)| (most.0.max(x), most.1.max(y)));
    let mut xs = Ticks::linear(
        marks.iter().map(|mark| mark.to).fold(widest, f64::max),
        match axes {
            Axes::LatencyByPercentile => percentile,
            Axes::LatencyByRate => |rate| format!("{}/s", count(rate)),
            Axes::LatencyOverTime | Axes::RateOverTime => |seconds| format!("{seconds} s"),
        },
    );
    if axes == Axes::LatencyByPercentile && xs.0.len() > 6 {
        // On a narrow screen, the last two labels would run together.
        xs.0[5].1.clear();
    }
    let ys = match axes {
        Axes::RateOverTime => Ticks::linear(highest, count),
        _ => Ticks::decades(all().map(|(_, y)| y).fold(highest, f64::min), highest).subdivided(),
    };
    let (mut svg, mut legend) = (grid(&xs, &ys), String::new());
    svg.extend(marks.iter().zip(1..).map(|(mark, number)| band(mark, number, &xs)));
    // These come first, so that they have the same colours in every chart.
    let mut curves = Vec::from_iter(curves);
    curves.sort_by_key(|(name, _)| !["p50", "p99"].contains(&name.as_str()));
    for ((name, points), colour) in curves.into_iter().zip(COLOURS.iter().cycle()) {
        let before =
            earlier.and_then(|earlier| earlier.get(name)).map(|points| (points, "earlier"));
        let is_rings = [BEST_STEP, REJECTED_STEPS].contains(&name.as_str());
        for (points, class) in before.into_iter().chain([(points, "now")]) {
            if is_rings {
                for (x, y) in points.iter().map(scaled) {
                    let (x, y) = (xs.pixel(x, X), ys.pixel(y, Y));
                    svg += &format!(
                        r#"<circle class="{class}" cx="{x}" cy="{y}" r="7" fill="none" stroke="{colour}" stroke-width="2"/>"#
                    );
                }
                continue;
            }
            // Repeat the first point, so that a single point shows as a dot.
            let pixels = points.first().into_iter().chain(points).map(scaled);
            let pixels: String =
                pixels.map(|(x, y)| format!("{},{} ", xs.pixel(x, X), ys.pixel(y, Y))).collect();
            svg += &format!(r#"<polyline class="{class}" stroke="{colour}" points="{pixels}"/>"#);
        }
        for (x, y) in points.iter().filter(|_| axes == Axes::LatencyByRate && !is_rings).map(scaled)
        {
            let (x, y) = (xs.pixel(x, X), ys.pixel(y, Y));
            svg += &format!(r#"<circle cx="{x}" cy="{y}" r="2.5" fill="{colour}"/>"#);
        }
        legend += &key(name, colour);
    }
    for (mark, number) in marks.iter().zip(1..) {
        legend += &key(&format!("{number}: {}", mark.label), "#d6455d33");
    }
    format!(r#"<svg viewBox="0 0 480 260">{svg}</svg><p>{legend}</p>"#)
}

/// Draws a mark. Its label can be long, so the chart has only its `number` in the legend.
fn band(mark: &Mark, number: usize, xs: &Ticks) -> String {
    let [bottom, top] = Y;
    let [left, right] = [mark.from, mark.to].map(|second| xs.pixel(second.max(0.0), X));
    let (width, height) = ((right - left).max(2.0), bottom - top);
    format!(
        r#"<rect x="{left}" y="{top}" width="{width}" height="{height}"/><text x="{left}" y="{top}" dx="4" dy="14">{number}</text>"#
    )
}

fn grid(xs: &Ticks, ys: &Ticks) -> String {
    let ([left, right], [bottom, top]) = (X, Y);
    let columns = xs.0.iter().map(|(value, label)| {
        let x = xs.pixel(*value, X);
        format!(r#"<path d="M{x} {top}V{bottom}"/><text x="{x}" y="{bottom}" dy="18" text-anchor="middle">{label}</text>"#)
    });
    let rows = ys.0.iter().map(|(value, label)| {
        let y = ys.pixel(*value, Y);
        format!(r#"<path d="M{left} {y}H{right}"/><text x="{left}" y="{y}" dx="-6" dy="4" text-anchor="end">{label}</text>"#)
    });
    columns.chain(rows).collect()
}

/// Escapes `text` for use as element content, or as an attribute in double quotes.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(ticks: Ticks) -> String {
        Vec::from_iter(ticks.0.into_iter().map(|(_, label)| label)).join(", ")
    }

    #[test]
    fn axes_cover_their_values_in_round_steps() {
        assert_eq!(labels(Ticks::linear(130_000.0, count)), "0, 50k, 100k, 150k");
        assert_eq!(labels(Ticks::linear(0.0, count)), "0, 1");
        assert_eq!(labels(Ticks::linear(3.4, percentile)), "p0, p90, p99, p99.9, p99.99");
        assert_eq!(labels(Ticks::decades(2.5, 3.1)), "100 µs, 1 ms, 10 ms");
        assert_eq!(labels(Ticks::decades(2.5, 2.6).subdivided()), "100 µs, 200 µs, 500 µs, 1 ms");
    }

    #[test]
    fn figures_have_two_significant_digits() {
        let figures = [0.0, 0.0456, 0.999, 12.4, 674.0, 9_960.0, 999_999.0, 1_260_000.0];
        assert_eq!(figures.map(rounded).join(" "), "0 0.046 1.0 12 670 10k 1.0M 1.3M");
    }

    #[test]
    fn percentiles_keep_their_colours_and_their_labels_have_room() {
        let curves = ["limit", "p50", "p99"].map(|it| (it.to_owned(), vec![(6.0, 1.0)]));
        let svg = draw(Axes::LatencyByPercentile, &curves.into(), None, &[]);
        assert!(svg.contains(&(key("p50", COLOURS[0]) + &key("p99", COLOURS[1]))), "{svg}");
        assert!(svg.contains(">p99.9999<") && !svg.contains(">p99.999<"), "{svg}");
    }

    #[test]
    fn two_runs_share_their_axes() {
        let curves = |rate| Curves::from([("requests".to_owned(), vec![(1.0, rate)])]);
        let svg = draw(Axes::RateOverTime, &curves(50.0), Some(&curves(100.0)), &[]);
        assert!(svg.contains("points=\"450,122 ") && svg.contains("points=\"450,10 "), "{svg}");
    }

    #[test]
    fn marks_appear_only_in_charts_over_time() {
        let curves = Curves::from([("requests".to_owned(), vec![(1.0, 5.0)])]);
        let marks = [Mark { from: 1.0, to: 2.0, label: "<killed>".to_owned() }];
        let svg = draw(Axes::RateOverTime, &curves, None, &marks);
        assert!(svg.contains(r#"<rect x="253" y="10" width="197""#), "{svg}");
        assert!(svg.contains("&lt;killed>"), "{svg}");
        assert!(!draw(Axes::LatencyByRate, &curves, None, &marks).contains("killed"));
    }

    #[test]
    fn marked_steps_are_labelled_rings_without_a_line() {
        let curves = Curves::from([(REJECTED_STEPS.to_owned(), vec![(9.0, 5.0), (8.0, 50.0)])]);
        let svg = draw(Axes::LatencyByRate, &curves, None, &[]);
        assert_eq!((svg.matches("<circle").count(), svg.matches("<polyline").count()), (2, 0));
        assert!(svg.contains(REJECTED_STEPS), "{svg}");
    }
}
