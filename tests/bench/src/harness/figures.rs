//! Computes and formats medians and other quantiles.

use std::time::Duration;

/// The duration in milliseconds.
pub fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// # Panics
/// Without values.
pub fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

/// The value below which a share `fraction` of all values lies, such as 0.5 for the median.
///
/// # Panics
/// Without values.
pub fn quantile(values: &[f64], fraction: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    // The position can fall between two values; the result is then interpolated.
    let position = fraction * (sorted.len() - 1) as f64;
    let low = sorted[position.floor() as usize];
    let high = sorted[position.ceil() as usize];
    low + (high - low) * position.fract()
}

/// The median, followed by the range.
///
/// # Panics
/// Without values.
pub fn format_spread(values: &[f64]) -> String {
    format!(
        "{:.2} [{:.2}–{:.2}]",
        median(values),
        quantile(values, 0.0),
        quantile(values, 1.0)
    )
}

/// The median of one value of each item.
///
/// # Panics
/// Without items.
pub fn median_by<T>(items: &[T], value: impl Fn(&T) -> f64) -> f64 {
    let values: Vec<f64> = items.iter().map(value).collect();
    median(&values)
}
