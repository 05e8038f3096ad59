//! Estimates how much two measurements may differ by chance.

/// The fewest samples that give a useful estimate.
const SAMPLES_MIN: usize = 3;

/// Returns the half-width of the 95 % confidence interval for the difference between the means of
/// two samples, or `None` if either has too few values.
///
/// `b` is taken to vary no more than the reference `a`. Its stalls would otherwise widen the
/// interval, and hide the regression that they cause.
pub fn of_difference(a: &[f64], b: &[f64]) -> Option<f64> {
    let (a, a_freedom) = variance_and_freedom(a)?;
    let (b, b_freedom) = variance_and_freedom(b)?;
    let [a, b] = [a / (a_freedom + 1.0), b.min(a) / (b_freedom + 1.0)];
    if a + b == 0.0 {
        return Some(0.0);
    }
    // Welch's method.
    let freedom = (a + b).powi(2) / (a * a / a_freedom + b * b / b_freedom);
    // Approximates the 97.5th percentile of Student's t-distribution to within 4 %.
    let t = 1.96 + 2.4 / freedom + 4.6 / freedom.powi(2);
    Some(t * (a + b).sqrt()).filter(|noise| noise.is_finite())
}

/// Returns the variance and its degrees of freedom.
fn variance_and_freedom(samples: &[f64]) -> Option<(f64, f64)> {
    let count = samples.len() as f64;
    let mean = samples.iter().sum::<f64>() / count;
    let squares: f64 = samples.iter().map(|sample| (sample - mean).powi(2)).sum();
    (samples.len() >= SAMPLES_MIN).then_some((squares / (count - 1.0), count - 1.0))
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

    #[test]
    fn a_stall_in_the_second_run_is_not_noise() {
        let steady = [99.0, 100.0, 101.0, 100.0];
        let noise = of_difference(&steady, &[100.0, 0.0, 100.0, 100.0]);
        assert!(noise.is_some_and(|noise| noise < 2.0), "{noise:?}");
    }
}
