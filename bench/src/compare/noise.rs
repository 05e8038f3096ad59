//! Estimates how much two measurements may differ by chance.

/// The fewest samples that give a useful estimate.
const SAMPLES_MIN: usize = 3;

/// Returns the half-width of the 95 % confidence interval for the difference between the means of
/// two samples (Welch's method), or `None` if either has too few values.
pub fn of_difference(a: &[f64], b: &[f64]) -> Option<f64> {
    let [(a, a_freedom), (b, b_freedom)] = [variance_of_mean(a)?, variance_of_mean(b)?];
    if a + b == 0.0 {
        return Some(0.0);
    }
    let freedom = (a + b).powi(2) / (a * a / a_freedom + b * b / b_freedom);
    // Approximates the 97.5th percentile of Student's t-distribution to within 4 %.
    let t = 1.96 + 2.4 / freedom + 4.6 / freedom.powi(2);
    Some(t * (a + b).sqrt()).filter(|noise| noise.is_finite())
}

/// Returns the variance of the mean, and its degrees of freedom.
fn variance_of_mean(samples: &[f64]) -> Option<(f64, f64)> {
    let count = samples.len() as f64;
    let mean = samples.iter().sum::<f64>() / count;
    let squares: f64 = samples.iter().map(|sample| (sample - mean).powi(2)).sum();
    (samples.len() >= SAMPLES_MIN).then_some((squares / (count - 1.0) / count, count - 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_noise_matches_a_t_table() {
        // The standard error is 1, and t is 2.306 for 8 degrees of freedom.
        let samples = [1.0, 2.0, 3.0, 4.0, 5.0];
        let noise = of_difference(&samples, &samples);
        assert!(noise.is_some_and(|noise| (noise - 2.306).abs() < 0.05), "{noise:?}");
        assert_eq!(of_difference(&[1.0; 3], &[2.0; 3]), Some(0.0));
        assert_eq!(of_difference(&samples, &[1.0, 2.0]), None);
    }
}
