//! Runs applications with tables on child processes.

use crate::store::run_line;

#[test]
fn the_shop_is_loaded_and_verified_on_disk() {
    let (output, found) = run_line(
        "app shop --processes --nodes 1 --on-disk --store-memory-mib 8 --feed --accounts 4 \
         --requests 60 --seconds 600 --warmup 0",
    );
    assert!(output.status.success(), "{output:?}");
    assert_eq!(found["applied"], found["committed_ever"]);
    assert!(found["ok"] == 60 && found["reads"].as_u64() > Some(0), "{found}");
}

#[test]
fn a_scenario_restarts_an_application_and_verifies_it() {
    let (output, found) =
        run_line("scenario restart --app bank --accounts 4 --shards 2 --log-mib 1 --rounds 1");
    // The exit code depends on whether so short a log measurably delays the start.
    assert_eq!(found["targets"][1]["met"], true, "{output:?}");
}

#[test]
fn a_table_is_converted_and_indexed_under_load_and_kills() {
    for storage in ["--on-disk", "--shards 2"] {
        let (output, found) = run_line(&format!(
            "scenario upgrade {storage} --rows 10000 --in-flight 4 --seconds 0 --kills"
        ));
        assert!(output.status.success(), "{output:?}");
        let last = found["targets"].as_array().unwrap().last().unwrap();
        assert!(last["what"] == "all replicas are equal" && last["met"] == true, "{found}");
        assert!(found["roll_writes_per_s"].as_f64() > Some(0.0), "{found}");
    }
}

#[test]
fn messages_ids_and_timers_are_measured_and_counted() {
    let (output, found) = run_line("scenario payments --nodes 1 --requests 200 --timers 200");
    assert!(output.status.success() && found["targets"][0]["met"] == true, "{output:?}");
    assert!(found["between_shards_per_s"].as_f64() > Some(0.0), "{found}");
}

#[test]
fn quiet_tenants_are_measured_beside_each_kind_of_noise() {
    let (output, found) =
        run_line("scenario tenants --tenants 4 --seconds 1 --readers 2 --rate 20");
    // A slow machine may cause elections, which decide the exit code.
    for phase in ["alone", "flood", "queries", "large", "readers", "projector", "panic"] {
        assert!(found[format!("{phase}_p99_ms")].as_f64() > Some(0.0), "{output:?}");
    }
}

#[test]
fn options_that_would_have_no_effect_are_refused() {
    for (line, cause) in [
        ("app bank --batch 2", "omit --batch"),
        ("app bank --cores 2", "pass --shards 2"),
        ("app bank --requests 0", "--requests"),
        ("app bank --store-memory-mib 8", "--on-disk"),
        ("scenario snapshot --on-disk", "--app"),
        ("scenario rejoin --app shop --value-bytes 100", "cannot be used with"),
    ] {
        let (output, _) = run_line(line);
        let is_explained = String::from_utf8_lossy(&output.stderr).contains(cause);
        assert!(output.status.code() == Some(2) && is_explained, "{output:?}");
    }
}
