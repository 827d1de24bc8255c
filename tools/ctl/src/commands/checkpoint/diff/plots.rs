//! The page's plots, as inline SVG. Their axes are logarithmic, because the interesting values are far from the others.

use super::report::{Bins, short};

const WIDTH: f64 = 440.0;
const HEIGHT: f64 = 170.0;
const LEFT: f64 = 50.0;
const RIGHT: f64 = 24.0;
const TOP: f64 = 12.0;
const BOTTOM: f64 = 24.0;
const TICKS_MAX: i32 = 7;

/// Maps whole powers of ten to a range of pixels.
pub(super) struct Axis {
    lowest: i32,
    highest: i32,
    pixels: [f64; 2],
}

impl Axis {
    /// It covers these values, which are above zero. `None` if there are none.
    pub(super) fn over(values: impl Iterator<Item = f64>, pixels: [f64; 2]) -> Option<Self> {
        let powers = Vec::from_iter(values.map(f64::log10));
        let lowest = powers.iter().copied().reduce(f64::min)?.floor() as i32;
        let highest = powers.iter().copied().reduce(f64::max)?.ceil() as i32;
        Some(Axis { lowest, highest: highest.max(lowest + 1), pixels })
    }

    pub(super) fn at(&self, value: f64) -> f64 {
        let share = (value.log10() - f64::from(self.lowest)) / f64::from(self.highest - self.lowest);
        self.pixels[0] + share * (self.pixels[1] - self.pixels[0])
    }

    /// Each one's pixel and label.
    pub(super) fn ticks(&self) -> impl Iterator<Item = (f64, String)> {
        let step = (self.highest - self.lowest) / TICKS_MAX + 1;
        (self.lowest..=self.highest).step_by(step as usize).map(|power| {
            let value = 10_f64.powi(power);
            let label = match power {
                -3..=4 => format!("{value:.*}", (-power).max(0) as usize),
                _ => format!("1e{power}"),
            };
            (self.at(value), label)
        })
    }
}

/// Histograms on shared axes, each with the class that colours it. `None` if all are empty.
pub(super) fn histograms(title: &str, series: &[(&str, &Bins)]) -> Option<String> {
    let bins = || series.iter().flat_map(|(_, one)| &one.bins);
    let upper = |lower: f64| lower * std::f64::consts::SQRT_2;
    let x = Axis::over(bins().flat_map(|(lower, _)| [*lower, upper(*lower)]), [LEFT, WIDTH - RIGHT])?;
    let floor = HEIGHT - BOTTOM;
    // A bin of one row needs a visible bar.
    let y = Axis::over(bins().map(|(_, count)| *count as f64).chain([1.0]), [floor - 10.0, TOP])?;
    let mut svg =
        format!(r#"<svg viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" role="img" aria-label="{title}">"#);
    for (at, label) in y.ticks() {
        svg += &format!(r#"<path class="grid" d="M{LEFT} {at:.1}H{}"/>"#, WIDTH - RIGHT);
        svg += &format!(r#"<text x="{}" y="{:.1}" text-anchor="end">{label}</text>"#, LEFT - 6.0, at + 4.0);
    }
    for (at, label) in x.ticks() {
        svg += &format!(r#"<path class="axis" d="M{at:.1} {floor}v4"/>"#);
        svg += &format!(r#"<text x="{at:.1}" y="{}" text-anchor="middle">{label}</text>"#, HEIGHT - 6.0);
    }
    for (class, one) in series {
        for (lower, count) in &one.bins {
            let left = x.at(*lower);
            let top = y.at(*count as f64);
            svg += &format!(
                r#"<rect class="{class}" x="{left:.1}" y="{top:.1}" width="{:.1}" height="{:.1}"><title>{count} from {} to {}</title></rect>"#,
                x.at(upper(*lower)) - left,
                floor - top,
                short(*lower),
                short(upper(*lower))
            );
        }
    }
    Some(svg + &format!(r#"<path class="axis" d="M{LEFT} {floor}H{}"/></svg>"#, WIDTH - RIGHT))
}
