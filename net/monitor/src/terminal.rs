//! An overview as lines of text, for `ringctl top`.

use console::{Alignment, Style, measure_text_width, pad_str, style, truncate_str};
use ringcache_engine::limits::SLOTS;

use crate::events::{Notice, Severity};
use crate::key_text::printable;
use crate::layout::{ClusterLayout, SlotMove};
use crate::overview::{HotRow, NodeRow, Overview};
use crate::units::{self, bytes, count, micros, percent};

type Format = fn(f64) -> String;

/// Title, figure and format of each chart.
const CHARTS: [(&str, &str, Format); 9] = [
    ("reads/s", "reads", count),
    ("writes/s", "writes", count),
    ("hit ratio", "hit_ratio", percent),
    ("median", "p50_us", micros),
    ("p99", "p99_us", micros),
    ("memory", "memory_bytes", bytes),
    ("lag", "lag_us", micros),
    ("evicted/s", "evictions", count),
    ("errors/s", "errors", count),
];
/// The figures in the table of nodes. A narrow terminal shows the first ones.
const COLUMNS: [(&str, &str, Format); 7] = [
    ("READS/s", "reads", count),
    ("WRITES/s", "writes", count),
    ("P99", "p99_us", micros),
    ("HITS", "hit_ratio", percent),
    ("MEMORY", "memory_bytes", bytes),
    ("CPU", "cores", percent),
    ("LAG", "lag_us", micros),
];
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// Width of the text in a chart's line: title, current value and maximum.
const CHART_TEXT_WIDTH: usize = 38;
const PROGRESS_WIDTH: usize = 20;
/// Longer keys are truncated.
const KEY_WIDTH: usize = 40;

impl Overview {
    /// Formats the overview as lines of at most `width` columns. They have colors if the standard
    /// output supports them.
    pub fn lines(&self, width: usize) -> Vec<String> {
        let sections = [
            self.summary(),
            node_table(&self.nodes, width),
            self.cluster.as_ref().map(|cluster| slot_lines(cluster, width)).unwrap_or_default(),
            self.chart_lines(width),
            self.hot_lines(width),
            self.event_lines(),
        ];
        let shown: Vec<_> = sections.into_iter().filter(|lines| !lines.is_empty()).collect();
        shown.join(&String::new()).iter().map(|line| fit(line.trim_end(), width)).collect()
    }

    /// Replaces each hot key with the result of `spell`, which receives its escaped form.
    pub fn respell_keys(&mut self, spell: impl Fn(&str) -> String) {
        self.hot_keys.iter_mut().flatten().for_each(|row| row.name = spell(&row.name));
    }

    fn summary(&self) -> Vec<String> {
        let what = match &self.cluster {
            Some(cluster) => format!("cluster {}, epoch {}, seen from", cluster.id, cluster.epoch),
            None => "node".to_owned(),
        };
        let mut lines = vec![heading(&format!("Ringcache {what} {}", self.this_node))];
        if let Some(verdict) = &self.verdict {
            let mut head = format!("{}: {}", verdict.health, verdict.summary);
            head.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
            lines.push(colored(&verdict.severity.notice(head)));
            lines.extend(Some(printable(&verdict.risk)).filter(|risk| !risk.is_empty()));
        }
        lines.extend(self.problems.iter().map(colored));
        if self.problems.is_empty() && self.verdict.is_none() {
            lines.push(style("Healthy").green().to_string());
        }
        if let Some(quiet) = self.cluster.as_ref().and_then(|cluster| cluster.quiet_slots) {
            lines.push(format!("Locks: {} held, {} quiet", self.locks, units::slots(quiet)));
        }
        lines
    }

    fn chart_lines(&self, width: usize) -> Vec<String> {
        let seconds = self.charts.times.len() as u64 * u64::from(self.charts.step);
        let mut lines = vec![heading(&format!(
            "{:<9} {:>10}  LAST {}",
            "TOTAL",
            "NOW",
            units::seconds(seconds)
        ))];
        for (title, name, format) in CHARTS {
            let values = self.charts.values.get(name).map_or(&[][..], Vec::as_slice);
            let most = values.iter().flatten().copied().fold(0.0, f64::max);
            let now = self.totals.get(name).map_or("-".to_owned(), |value| format(*value));
            let chart = sparkline(values, most, width.saturating_sub(CHART_TEXT_WIDTH));
            lines.push(format!(
                "{title:<9} {now:>10}  {}  max {}",
                style(chart).cyan(),
                format(most)
            ));
        }
        lines
    }

    /// Keys and slots, side by side if they fit.
    fn hot_lines(&self, width: usize) -> Vec<String> {
        let keys = hot_table("HOTTEST KEYS", self.hot_keys.as_deref().unwrap_or_default(), width);
        let slots = hot_table("HOTTEST SLOTS", &self.hot_slots, width);
        let [left, right] =
            [&keys, &slots].map(|lines| lines.first().map_or(0, |line| measure_text_width(line)));
        if keys.is_empty() || left + right + 2 > width {
            return [keys, slots].concat();
        }
        let line = |at| {
            let [key, slot] = [&keys, &slots].map(|lines| lines.get(at).map_or("", String::as_str));
            format!("{key:left$}  {slot}")
        };
        (0..keys.len().max(slots.len())).map(line).collect()
    }

    fn event_lines(&self) -> Vec<String> {
        let events = self.events.iter().map(|event| {
            let age = units::seconds(u64::from(self.time).saturating_sub(event.millis / 1000));
            format!("{age:>7} ago  {}", colored(&event.notice))
        });
        [heading("EVENTS")].into_iter().chain(events).collect()
    }
}

fn node_table(nodes: &[NodeRow], width: usize) -> Vec<String> {
    let has_zones = nodes.iter().any(|node| node.zone.is_some());
    let rows = nodes.iter().map(|node| {
        let group = node.group.map_or("-".to_owned(), |group| group.to_string());
        let mut cells =
            vec![printable(&node.address), group, node.role.name(), colored(&node.state)];
        cells.extend(has_zones.then(|| printable(node.zone.as_deref().unwrap_or("-"))));
        let figures =
            COLUMNS.map(|(_, name, format)| node.figures.get(name).map(|value| format(*value)));
        let facts = node.facts.as_ref();
        let facts = [
            facts.map(|facts| count(facts.records as f64)),
            facts.map(|facts| count(facts.connections as f64)),
        ];
        cells.extend(
            figures
                .into_iter()
                .chain(facts)
                .map(|cell| format!("{:>7}", cell.as_deref().unwrap_or("-"))),
        );
        cells
    });
    let titles = [
        &["NODE", "GROUP", "ROLE", "STATE", "ZONE"][..4 + usize::from(has_zones)],
        &COLUMNS.map(|column| column.0),
        &["RECORDS", "CLIENTS"],
    ];
    table(&titles.concat(), rows.collect(), titles[0].len(), width)
}

fn hot_table(title: &str, rows: &[HotRow], width: usize) -> Vec<String> {
    let cells = |row: &HotRow| {
        vec![
            fit(&printable(&row.name), KEY_WIDTH),
            printable(&row.node),
            count(row.requests_per_second as f64),
        ]
    };
    table(&[title, "NODE", "REQUESTS/s"], rows.iter().map(cells).collect(), 2, width)
}

/// Aligns the first `texts` columns to the left and the others to the right. Leaves out the columns
/// that do not fit, and the titles if there are no rows.
fn table(titles: &[&str], mut rows: Vec<Vec<String>>, texts: usize, width: usize) -> Vec<String> {
    if !rows.is_empty() {
        rows.insert(0, titles.iter().map(|title| heading(title)).collect());
    }
    let (mut lines, mut used) = (vec![String::new(); rows.len()], 0);
    for column in 0..titles.len() {
        let widest = rows.iter().map(|row| measure_text_width(&row[column])).max().unwrap_or(0);
        if column > 0 && used + widest > width {
            break;
        }
        used += widest + 2;
        let alignment = if column < texts { Alignment::Left } else { Alignment::Right };
        for (line, row) in lines.iter_mut().zip(&rows) {
            *line += &format!("{}  ", pad_str(&row[column], widest, alignment, None));
        }
    }
    lines
}

/// A bar of all slots with the numbers of their groups, and the moves.
fn slot_lines(cluster: &ClusterLayout, width: usize) -> Vec<String> {
    let column = |slot: usize| slot * width / SLOTS;
    let parts = cluster.ranges.iter().map(|range| {
        let first = usize::from(range.first);
        let width = column(first + usize::from(range.count)) - column(first);
        let name = range.group.map_or("|none".to_owned(), |group| format!("|{group}"));
        let name = if name.len() <= width { &name } else { "" };
        // Color 1 is red, 2 to 6 are the other basic ones.
        let color = range.group.map_or(1, |group| 2 + (group % 5) as u8);
        style(format!("{name:━<width$}")).color256(color).to_string()
    });
    let lines = [heading("SLOTS BY GROUP"), parts.collect()];
    lines.into_iter().chain(cluster.moves.iter().map(move_line)).collect()
}

fn move_line(moving: &SlotMove) -> String {
    let mut line = format!("{}, group {} → {}", units::slots(moving.count), moving.from, moving.to);
    if let Some(progress) = moving.progress {
        let share =
            (progress.received_bytes as f64 / progress.expected_bytes.max(1) as f64).min(1.0);
        let bar = "█".repeat((share * PROGRESS_WIDTH as f64) as usize);
        let rate = bytes(progress.bytes_per_second as f64);
        line += &format!("  {bar:░<PROGRESS_WIDTH$} {:.0} %, {rate}/s", share * 100.0);
        line.extend(progress.seconds_left.map(|left| format!(", {} left", units::seconds(left))));
    }
    line
}

/// At most `width` bars, each for the average of its values.
fn sparkline(values: &[Option<f64>], most: f64, width: usize) -> String {
    let bars = width.min(values.len());
    let bar = |at: usize| {
        let part =
            values[at * values.len() / bars..(at + 1) * values.len() / bars].iter().flatten();
        match part.clone().count() {
            0 => ' ',
            count => {
                let share = part.sum::<f64>() / count as f64 / most;
                BARS[((share * BARS.len() as f64) as usize).min(BARS.len() - 1)]
            }
        }
    };
    (0..bars).map(bar).collect()
}

fn fit(text: &str, width: usize) -> String {
    if measure_text_width(text) <= width {
        text.to_owned()
    } else {
        truncate_str(text, width, "…").into_owned()
    }
}

fn heading(text: &str) -> String {
    style(printable(text)).bold().to_string()
}

fn colored(notice: &Notice) -> String {
    let style = match notice.severity {
        Severity::Normal => Style::new(),
        Severity::Warning => Style::new().yellow(),
        Severity::Critical => Style::new().red().bold(),
    };
    style.apply_to(printable(&notice.text)).to_string()
}
