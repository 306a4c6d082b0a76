//! Monitoring for operators: a cache's metrics, and the content of the live page and of
//! `ringctl top`. This crate has no socket, thread or clock.
//!
//! ```text
//! units latency      numbers as text; histograms of latencies
//! key_text prefixes  any key as printable text; where its prefix ends
//! memory             what fills the memory, and whether more would help
//! statistic metrics  the declaration of a statistic; the text of `/metrics`
//! history layout     the last hour of a node; the nodes, groups and slots of a cluster
//! events             changes of a cluster, as sentences
//! report             a node's own history and events, as sent to other nodes
//! overview           the reports of all nodes, combined
//! terminal           an overview as lines of text
//! admin              the requests of `ringctl`, and their replies
//! ```
//!
//! Each module uses only those that are listed before it. The files of the page are in `page/`.

#![forbid(unsafe_code)]

pub mod admin;
pub mod events;
pub mod history;
pub mod key_text;
pub mod latency;
pub mod layout;
pub mod memory;
pub mod metrics;
pub mod overview;
pub mod prefixes;
pub mod report;
pub mod statistic;
pub mod terminal;
pub mod units;

/// The content type and the text of the live page's file with this URL path.
pub fn page_file(path: &str) -> Option<(&'static str, &'static str)> {
    const SCRIPT: &str = "text/javascript; charset=utf-8";
    Some(match path {
        "/" => ("text/html; charset=utf-8", include_str!("../page/index.html")),
        "/style.css" => ("text/css; charset=utf-8", include_str!("../page/style.css")),
        "/icon.svg" => ("image/svg+xml", include_str!("../page/icon.svg")),
        "/main.js" => (SCRIPT, include_str!("../page/main.js")),
        "/cluster.js" => (SCRIPT, include_str!("../page/cluster.js")),
        "/charts.js" => (SCRIPT, include_str!("../page/charts.js")),
        "/memory.js" => (SCRIPT, include_str!("../page/memory.js")),
        "/keys.js" => (SCRIPT, include_str!("../page/keys.js")),
        "/units.js" => (SCRIPT, include_str!("../page/units.js")),
        "/render.js" => (SCRIPT, include_str!("../page/render.js")),
        _ => return None,
    })
}
