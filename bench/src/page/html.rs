//! Renders a recorded run as HTML, and reads it back from the page.

use super::chart::{self, escape};
use super::{Chart, FAILED, Run, Summary};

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
    let chart = |(title, chart): (&String, &Chart)| {
        let before =
            earlier.and_then(|earlier| earlier.charts.get(title)).map(|chart| &chart.curves);
        format!(
            "<section><h2>{}</h2>{}</section>\n",
            escape(title),
            chart::draw(chart.axes, &chart.curves, before, &run.marks)
        )
    };
    let tables = |run: &Run| {
        let [name, command, text] = [&run.name, &run.command, &run.text].map(|text| escape(text));
        let machine = escape(&run.machine);
        format!(
            "<section><h2>{name}</h2><code>{command}</code><p>{machine}</p><pre>{text}</pre></section>\n"
        )
    };
    let charts: String = run.charts.iter().rev().map(chart).collect();
    let tables: String = [run].into_iter().chain(earlier).map(tables).collect();
    let mut tables = format!("<div>{tables}</div>");
    let summaries: String = run.summaries.iter().map(summary).collect();
    if !summaries.is_empty() {
        tables = format!("<details><summary>Output and commands</summary>{tables}</details>");
    }
    let alert = |text: &String| format!("<p role=\"alert\">{}</p>\n", escape(text));
    let alert = run.alert.as_ref().map(alert).unwrap_or_default();
    let (style, data) = (
        include_str!("page.css"),
        DATA.join(&serde_json::json!(run).to_string().replace('<', "\\u003c")),
    );
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>{title}</title><style>{style}</style>\n<h1>{title}</h1>\n{alert}<header>{summaries}</header><div>{charts}</div>{tables}\n{data}\n</html>\n"
    )
}

fn summary(Summary { title, has_heads, rows }: &Summary) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let row = |(number, cells): (usize, &Vec<String>)| {
        let tag = if *has_heads && number == 0 { "th" } else { "td" };
        let class = if cells.iter().any(|cell| cell == FAILED) { " class=\"failed\"" } else { "" };
        let cells = (0..columns).map(|column| escape(cells.get(column).map_or("", String::as_str)));
        let cells: String = cells.map(|cell| format!("<{tag}>{cell}</{tag}>")).collect();
        format!("<tr{class}>{cells}</tr>\n")
    };
    let rows: String = rows.iter().enumerate().map(row).collect();
    let class = if *has_heads { " class=\"numbers\"" } else { "" };
    format!("<section{class}><h2>{}</h2><table>{rows}</table></section>\n", escape(title))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::chart::Axes;

    #[test]
    fn a_page_gives_its_run_back_and_keeps_text_as_text() {
        let markup = "</script><b>&";
        let mut run = Run {
            name: markup.into(),
            command: markup.into(),
            text: markup.into(),
            machine: markup.into(),
            alert: Some(markup.into()),
            summaries: vec![Summary {
                title: markup.into(),
                has_heads: true,
                rows: vec![vec![markup.into()]],
            }],
            ..Run::default()
        };
        run.plot(markup, Axes::RateOverTime, markup, &[(1.0, 10.0), (2.0, 20.0)]);
        let html = render(&run, Some(&run));
        assert!(!html.contains("<b>"));
        assert_eq!(html.matches("<polyline").count(), 2);
        assert_eq!(parse(&html), Some(run));
        assert_eq!(parse("<html>"), None);
    }

    #[test]
    fn a_page_of_the_last_release_is_read() {
        let html = DATA.join(r#"{"name":"a","command":"b","text":"c","charts":{}}"#);
        assert_eq!(parse(&html).map(|run| run.text), Some("c".to_owned()));
    }
}
