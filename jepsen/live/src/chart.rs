//! Renders series over time as SVG for browsers and GitHub.

use std::fmt::Write as _;

const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 320.0;
const LEFT: f64 = 78.0;
const RIGHT: f64 = 150.0;
const TOP: f64 = 34.0;
const BOTTOM: f64 = 46.0;

/// Distinguishable on light and dark backgrounds, and with most forms of colour blindness.
const COLOURS: [&str; 7] =
    ["#3b75af", "#d9832c", "#519e3e", "#c53a32", "#8d69b8", "#84584e", "#57bbcc"];

/// A line chart.
#[derive(Clone, Debug)]
pub struct LineChart {
    /// Chart title.
    pub title: String,
    /// Label of the x axis.
    pub x_label: String,
    /// Label of the y axis.
    pub y_label: String,
    /// Whether the y axis is logarithmic.
    pub is_log: bool,
    /// Named series, with points in ascending order of x.
    pub lines: Vec<(String, Vec<(f64, f64)>)>,
}

/// Mapping from a value to an SVG coordinate.
#[derive(Clone, Copy)]
struct Scale {
    is_log: bool,
    low: f64,
    high: f64,
    from: f64,
    to: f64,
}

impl Scale {
    fn new(is_log: bool, values: impl Iterator<Item = f64>, from: f64, to: f64) -> Scale {
        let values: Vec<f64> = values.filter(|value| !is_log || *value > 0.0).collect();
        let high = values.iter().copied().fold(f64::MIN, f64::max);
        let low = values.iter().copied().fold(f64::MAX, f64::min);
        let (low, high) = match (values.is_empty(), is_log) {
            (true, _) => (1.0, 10.0),
            (false, true) if high > low => (low, high),
            (false, true) => (low / 2.0, high * 2.0),
            (false, false) => (0.0, if high > 0.0 { high * 1.05 } else { 1.0 }),
        };
        Scale { is_log, low, high, from, to }
    }

    fn position(self, value: f64) -> f64 {
        let (value, low, high) = match self.is_log {
            true => (value.max(self.low).ln(), self.low.ln(), self.high.ln()),
            false => (value, self.low, self.high),
        };
        self.from + (value - low) / (high - low) * (self.to - self.from)
    }

    fn ticks(self) -> Vec<f64> {
        if self.is_log {
            let steps = [1.0, 2.0, 5.0];
            let decades = self.low.log10().floor() as i32..=self.high.log10().ceil() as i32;
            let wide = self.high / self.low > 1_000.0;
            let all = decades.flat_map(|decade| steps.map(|step| step * 10_f64.powi(decade)));
            let fits = |tick: &f64| (self.low * 0.999..=self.high * 1.001).contains(tick);
            let is_decade = |tick: &f64| (tick.log10() - tick.log10().round()).abs() < 1e-9;
            return all.filter(fits).filter(|tick| !wide || is_decade(tick)).collect();
        }
        let rough = (self.high - self.low) / 5.0;
        let decade = 10_f64.powf(rough.log10().floor());
        let step = [1.0, 2.0, 5.0, 10.0].map(|step| step * decade);
        let step = step.into_iter().find(|step| *step >= rough).unwrap_or(rough);
        (0..=(self.high / step) as u32).map(|tick| f64::from(tick) * step).collect()
    }
}

/// Abbreviates a number: 1.5 k, 20 M.
pub fn short(value: f64) -> String {
    let (value, unit) = match value.abs() {
        large if large >= 1e6 => (value / 1e6, " M"),
        large if large >= 1e3 => (value / 1e3, " k"),
        _ => (value, ""),
    };
    let digits = match value.abs() {
        large if large >= 100.0 || large.fract() == 0.0 => 0,
        large if large >= 1.0 => 1,
        _ => 2,
    };
    format!("{value:.digits$}{unit}")
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

struct Canvas(String);

impl Canvas {
    fn new(title: &str, up: &str) -> Canvas {
        let mut canvas = Canvas(format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
             font-family=\"sans-serif\" font-size=\"12\" fill=\"#777\">\n"
        ));
        canvas.text(LEFT, 18.0, "start", "font-size=\"14\" font-weight=\"bold\"", title);
        let middle = (TOP + HEIGHT - BOTTOM) / 2.0;
        let rotated = format!("transform=\"rotate(-90 14 {middle})\"");
        canvas.text(14.0, middle, "middle", &rotated, up);
        canvas
    }

    fn text(&mut self, x: f64, y: f64, anchor: &str, more: &str, text: &str) {
        let text = escape(text);
        let _ = writeln!(
            self.0,
            "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\" {more}>{text}</text>"
        );
    }

    fn y_axis(&mut self, scale: Scale) {
        for tick in scale.ticks() {
            let y = scale.position(tick);
            let right = WIDTH - RIGHT;
            let _ = writeln!(
                self.0,
                "<path d=\"M{LEFT} {y:.1}H{right}\" stroke=\"#999\" stroke-opacity=\"0.35\"/>"
            );
            self.text(LEFT - 6.0, y + 4.0, "end", "", &short(tick));
        }
    }

    fn legend<'a>(&mut self, names: impl Iterator<Item = &'a String>) {
        for (at, name) in names.enumerate() {
            let (x, y) = (WIDTH - RIGHT + 12.0, TOP + 8.0 + 18.0 * at as f64);
            let colour = COLOURS[at % COLOURS.len()];
            let _ = writeln!(
                self.0,
                "<rect x=\"{x}\" y=\"{:.1}\" width=\"10\" height=\"10\" fill=\"{colour}\"/>",
                y - 9.0
            );
            self.text(x + 15.0, y, "start", "", name);
        }
    }

    fn end(mut self) -> String {
        self.0.push_str("</svg>\n");
        self.0
    }
}

/// Renders charts in two columns.
pub fn over_time(charts: &[LineChart]) -> String {
    let (width, height) = (2.0 * WIDTH, charts.len().div_ceil(2) as f64 * HEIGHT);
    let mut canvas = Canvas(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\">\n"
    ));
    for (at, chart) in charts.iter().enumerate() {
        let (x, y, svg) = ((at % 2) as f64 * WIDTH, (at / 2) as f64 * HEIGHT, chart.svg());
        let _ = writeln!(
            canvas.0,
            "<svg x=\"{x}\" y=\"{y}\" width=\"{WIDTH}\" height=\"{HEIGHT}\">{svg}</svg>"
        );
    }
    canvas.end()
}

impl LineChart {
    fn svg(&self) -> String {
        let points = || self.lines.iter().flat_map(|(_, points)| points);
        let across =
            Scale::new(false, points().map(|point| point.0), LEFT + 8.0, WIDTH - RIGHT - 8.0);
        let up = Scale::new(self.is_log, points().map(|point| point.1), HEIGHT - BOTTOM, TOP);
        let mut canvas = Canvas::new(&self.title, &self.y_label);
        canvas.y_axis(up);
        for tick in across.ticks() {
            let x = across.position(tick);
            canvas.text(x, HEIGHT - BOTTOM + 18.0, "middle", "", &short(tick));
        }
        let middle = (LEFT + WIDTH - RIGHT) / 2.0;
        canvas.text(middle, HEIGHT - 8.0, "middle", "", &self.x_label);
        for (at, (_, points)) in self.lines.iter().enumerate() {
            let colour = COLOURS[at % COLOURS.len()];
            let places =
                points.iter().map(|point| (across.position(point.0), up.position(point.1)));
            let path: Vec<String> = places.map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
            let path = path.join(" ");
            let _ = writeln!(
                canvas.0,
                "<polyline points=\"{path}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>"
            );
        }
        canvas.legend(self.lines.iter().map(|(name, _)| name));
        canvas.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scales_map_values_to_coordinates() {
        let scale = Scale::new(true, [1.0, 1_000.0].into_iter(), 0.0, 300.0);
        for (value, place) in [(1.0, 0.0), (10.0, 100.0), (100.0, 200.0), (1_000.0, 300.0)] {
            assert!((scale.position(value) - place).abs() < 1e-6, "{value}");
        }
        assert_eq!(Scale::new(false, [10.0].into_iter(), 0.0, 1.0).ticks(), [0.0, 5.0, 10.0]);
        assert_eq!([0.5, 7.0, 1_500.0, 2e7].map(short), ["0.50", "7", "1.5 k", "20 M"]);
    }

    #[test]
    fn charts_are_valid_for_degenerate_data() {
        let lines = |points: Vec<(f64, f64)>| LineChart {
            title: "a < b".to_owned(),
            x_label: "clients".to_owned(),
            y_label: "ops/s".to_owned(),
            is_log: true,
            lines: vec![("put".to_owned(), points)],
        };
        for points in [vec![], vec![(1.0, 5.0)], vec![(1.0, 0.0), (64.0, 1e6)]] {
            let svg = lines(points).svg();
            assert!(svg.contains("a &lt; b") && svg.ends_with("</svg>\n"), "{svg}");
            assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        }
    }
}
