//! Prints the scenario line by line. On a terminal, a live panel below it shows each region's
//! state.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use console::{Color, style};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::regions::Region;
use crate::samples::format_ms;
use crate::workload::ShopWorkload;

const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum length of a line, so that it fits a terminal of 80 columns.
const WIDTH: usize = 76;

/// The state of a region in the panel.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RegionState {
    Connected,
    CatchingUp,
    Degraded,
    Partitioned,
    Down,
}

/// The state of each region.
type RegionStates = BTreeMap<Region, RegionState>;

#[derive(Debug)]
pub(crate) struct View {
    /// The live panel. `None` if the output is not a terminal.
    live: Option<LivePanel>,
    states: Arc<Mutex<RegionStates>>,
}

#[derive(Debug)]
struct LivePanel {
    lines: MultiProgress,
    /// One line for each region.
    panel: ProgressBar,
}

impl View {
    pub(crate) fn new(is_plain: bool) -> View {
        let is_live = !is_plain && std::io::stdout().is_terminal();
        if !is_live {
            console::set_colors_enabled(false);
        }
        let live = is_live.then(|| {
            let lines = MultiProgress::with_draw_target(ProgressDrawTarget::stdout());
            let style = ProgressStyle::with_template("{msg}").expect("valid template");
            let panel = lines.add(ProgressBar::new(0).with_style(style));
            LivePanel { lines, panel }
        });
        View {
            live,
            states: Arc::default(),
        }
    }

    /// Spawns a task that keeps the panel up to date until the runtime shuts down.
    pub(crate) fn start_refreshing(&self, shop: &Arc<ShopWorkload>) {
        let Some(live) = &self.live else {
            return;
        };
        let shop = Arc::clone(shop);
        let states = Arc::clone(&self.states);
        let panel = live.panel.clone();
        tokio::spawn(async move {
            while !panel.is_finished() {
                let now = states
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .clone();
                panel.set_message(render_panel(&shop, &now));
                tokio::time::sleep(REFRESH_INTERVAL).await;
            }
        });
    }

    pub(crate) fn set_state(&self, region: Region, state: RegionState) {
        let mut states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        states.insert(region, state);
    }

    /// Prints a line of the scenario.
    pub(crate) fn print_line(&self, line: impl AsRef<str>) {
        match &self.live {
            // This fails only if the terminal is closed, in which case nobody could read the line.
            Some(live) => drop(live.lines.println(line)),
            None => println!("{}", line.as_ref()),
        }
    }

    /// Prints a paragraph of the scenario, wrapped to [`WIDTH`].
    pub(crate) fn print_paragraph(&self, text: &str) {
        let mut line = String::new();
        for word in text.split_whitespace() {
            if line.len() + word.len() + 1 > WIDTH {
                self.print_line(&line);
                line.clear();
            }
            if !line.is_empty() {
                line.push(' ');
            }
            line += word;
        }
        self.print_line(&line);
    }

    /// Returns a progress bar, which is hidden unless the output is a terminal.
    pub(crate) fn progress_bar(&self) -> ProgressBar {
        let Some(live) = &self.live else {
            return ProgressBar::hidden();
        };
        let style =
            ProgressStyle::with_template("{bar:40.green} {pos} of {len} keys have converged");
        let bar = ProgressBar::new(0).with_style(style.expect("valid template"));
        live.lines.add(bar)
    }
}

impl Drop for View {
    /// Removes the panel, so that it does not cover later output.
    fn drop(&mut self) {
        if let Some(live) = &self.live {
            live.panel.finish_and_clear();
        }
    }
}

/// Renders the panel: an empty line, a heading, and one line per region. The first line is empty
/// because it remains on the screen after Ctrl-C, which moves the cursor down.
fn render_panel(shop: &ShopWorkload, states: &RegionStates) -> String {
    let names = format!(
        "{:8}{:>14}{:>11}{:>12}",
        "region", "state", "write", "behind"
    );
    let mut text = format!("\n{}  latencies are simulated", style(names).underlined());
    for region in Region::ALL {
        let state = states.get(&region).copied();
        let (state, colour) = match state.unwrap_or(RegionState::Connected) {
            RegionState::Connected => ("connected", Color::Green),
            RegionState::CatchingUp => ("catching up", Color::Yellow),
            RegionState::Degraded => ("one node down", Color::Red),
            RegionState::Partitioned => ("partitioned", Color::Red),
            RegionState::Down => ("down", Color::Red),
        };
        let state = style(format!("{state:>14}")).fg(colour);
        let latency = shop.samples.recent_latency(region);
        let lag = region
            .other_regions()
            .into_iter()
            .filter_map(|other| shop.samples.latest_lag((other, region)));
        let [latency, lag] = [latency, lag.reduce(f64::max)]
            .map(|ms: Option<f64>| ms.map_or("-".to_owned(), format_ms));
        text += &format!("\n{:8}{state}{latency:>11}{lag:>12}", region.name());
    }
    text
}
