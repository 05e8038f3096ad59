//! Renders a recorded run as HTML, and reads it back from the page.

use super::chart::{self, escape};
use super::{FAILED, Run, Summary};

/// The text before and after the data in a page.
const DATA: [&str; 2] = [r#"<script type="application/json" id="run">"#, "</script>"];

/// Returns the run that a page embeds.
pub(super) fn parse(html: &str) -> Option<Run> {
    serde_json::from_str(html.split_once(DATA[0])?.1.split_once(DATA[1])?.0).ok()
}

/// Renders `run`, beside an `earlier` one if there is any.
pub(super) fn render(run: &Run, earlier: Option<&Run>) -> String {
    let title = escape(&earlier.map_or(run.name.clone(), |earlier| {
        format!("{} (solid) beside {} (dashed)", run.name, earlier.name)
    }));
    let (origin, charts, mut results) = (origin(run), charts(run, earlier), results(run));
    if let Some(earlier) = earlier {
        let name = escape(&earlier.name);
        results += &format!("<h1>{name}</h1>{}{}", self::origin(earlier), self::results(earlier));
    }
    let alert = |text: &String| format!("<p role=\"alert\">{}</p>\n", escape(text));
    let alert = run.alert.as_ref().map(alert).unwrap_or_default();
    let (style, data) = (
        include_str!("page.css"),
        DATA.join(&serde_json::json!(run).to_string().replace('<', "\\u003c")),
    );
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>{title}</title><style>{style}</style>\n<h1>{title}</h1>\n{origin}{alert}<div>{charts}</div>{results}\n{data}\n</html>\n"
    )
}

fn origin(run: &Run) -> String {
    format!("<code>{}</code><br><small>{}</small>\n", escape(&run.command), escape(&run.machine))
}

fn charts(run: &Run, earlier: Option<&Run>) -> String {
    let bars = (!run.bars.is_empty()).then(|| {
        let before = earlier.map_or(&[][..], |earlier| &earlier.bars);
        ("Commits per second, beside the floor", chart::bars(&run.bars, before))
    });
    let mut charts = Vec::from_iter(&run.charts);
    charts.sort_by_key(|(_, chart)| chart.axes as u8);
    let curves = charts.into_iter().map(|(title, chart)| {
        let before = earlier.and_then(|earlier| Some(&earlier.charts.get(title)?.curves));
        (title.as_str(), chart::draw(chart.axes, &chart.curves, before, &run.marks))
    });
    let section = |(title, chart)| {
        format!("<section class=\"chart\"><h2>{}</h2>{chart}</section>\n", escape(title))
    };
    bars.into_iter().chain(curves).map(section).collect()
}

fn results(run: &Run) -> String {
    // A terminal shows the summary last, where the reader looks first.
    let mut tables = Vec::from_iter(&run.summaries);
    tables.sort_by_key(|table| table.title != "summary");
    let tables: String = tables.into_iter().map(summary).collect();
    format!("<pre>{}</pre><div>{tables}</div>", escape(run.text.trim_end()))
}

fn summary(Summary { title, has_heads, rows }: &Summary) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let row = |(number, cells): (usize, &Vec<String>)| {
        let tag = if *has_heads && number == 0 { "th" } else { "td" };
        let class = if cells.iter().any(|cell| cell == FAILED) { " class=\"failed\"" } else { "" };
        let cell = |column| {
            let text = |row: &[String]| escape(row.get(column).map_or("", String::as_str));
            let head = (*has_heads && column > 0).then(|| text(&rows[0]));
            let head = head.map(|head| format!(" data-head=\"{head}\"")).unwrap_or_default();
            format!("<{tag}{head}>{}</{tag}>", text(cells))
        };
        let cells: String = (0..columns).map(cell).collect();
        format!("<tr{class}>{cells}</tr>\n")
    };
    let rows: String = rows.iter().enumerate().map(row).collect();
    let class = if *has_heads { " class=\"numbers\"" } else { "" };
    format!("<section{class}><h2>{}</h2><table>{rows}</table></section>\n", escape(title))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::chart::{Axes, Bar, Mark};

    #[test]
    fn a_page_gives_its_run_back_and_keeps_text_as_text() {
        let markup = "</script></svg><b>&\" onclick='";
        let mut run = Run {
            name: markup.into(),
            command: markup.into(),
            text: markup.into(),
            machine: markup.into(),
            alert: Some(markup.into()),
            summaries: vec![Summary {
                title: markup.into(),
                has_heads: true,
                rows: vec![vec![markup.into(); 2]; 2],
            }],
            bars: vec![Bar { name: markup.into(), per_second: 1.0, floor_per_second: 2.0 }],
            marks: vec![Mark { from: 1.0, to: 2.0, label: markup.into() }],
            ..Run::default()
        };
        run.plot(markup, Axes::RateOverTime, markup, &[(1.0, 10.0), (2.0, 20.0)]);
        let html = render(&run, Some(&run));
        assert!(!html.contains("<b>") && !html.contains(";\" onclick"));
        assert_eq!(html.matches("<polyline").count(), 2);
        assert_eq!(parse(&html), Some(run));
        assert_eq!(parse("<html>"), None);
    }

    #[test]
    fn a_page_leads_with_throughput_and_then_latency_against_it() {
        let bar = Bar { name: "load".into(), per_second: 1_234.0, floor_per_second: 4_936.0 };
        let mut run = Run { bars: vec![bar], ..Run::default() };
        run.plot("A", Axes::RateOverTime, "commits", &[(1.0, 10.0)]);
        run.plot("B", Axes::LatencyByRate, "p99", &[(1.0, 10.0)]);
        let html = render(&run, None);
        let places = ["width:25%\"></i>1.2k", "<h2>B", "<h2>A"].map(|text| html.find(text));
        assert!(places[0].is_some() && places.is_sorted(), "{html}");
    }

    #[test]
    fn a_page_of_the_last_release_is_read() {
        let html = DATA.join(r#"{"name":"a","command":"b","text":"c","charts":{}}"#);
        assert_eq!(parse(&html).map(|run| run.text), Some("c".to_owned()));
    }
}
