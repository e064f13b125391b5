use streamkeeper_text::calendar::days_from_civil;

use super::*;

/// Builds a version 2 TZif file from transitions, offsets in seconds (the first applies initially), and the
/// rule for later times.
fn tzif_file(changes: &[(i64, u8)], offsets: &[i32], rule: &str) -> Vec<u8> {
    let mut bytes = b"TZif2".to_vec();
    bytes.resize(44, 0);

    // The version 2 header follows an empty version 1 block.
    bytes.extend(b"TZif2");
    bytes.extend([0; 15 + 12]);
    for count in [changes.len(), offsets.len(), 4] {
        bytes.extend((count as u32).to_be_bytes());
    }

    bytes.extend(changes.iter().flat_map(|(time, _)| time.to_be_bytes()));
    bytes.extend(changes.iter().map(|(_, index)| index));
    for offset in offsets {
        bytes.extend(offset.to_be_bytes());
        bytes.extend([0, 0]);
    }

    bytes.extend(b"XXX\0\n");
    bytes.extend(rule.as_bytes());
    bytes.push(b'\n');
    bytes
}

fn zone(file: &[u8]) -> Zone {
    Zone::new(Box::leak(Box::new(Rules::read("Test/Zone", file).unwrap())))
}

fn epoch_ms(text: &str) -> i64 {
    chrono::NaiveDateTime::parse_from_str(text, "%Y-%m-%d %H:%M").unwrap().and_utc().timestamp_millis()
}

const HOUR: i64 = 3_600_000;

#[test]
fn zone_follows_the_rules_in_its_tzif_file() {
    // Vancouver, which keeps its summer time from 2026 on.
    let changes = [(1_762_074_000 - 3600, 1), (1_772_964_000, 2)];
    let vancouver = zone(&tzif_file(&changes, &[-29_548, -28_800, -25_200], "<-07>7"));
    assert_eq!(vancouver.offset_ms(i64::MIN), -29_548_000);
    assert_eq!(vancouver.offset_ms(epoch_ms("2026-01-15 12:00")), -8 * HOUR);
    assert_eq!(vancouver.offset_ms(epoch_ms("2026-12-15 12:00")), -7 * HOUR);
    assert_eq!(vancouver.offset_ms(i64::MAX), -7 * HOUR);
    assert_eq!(zone(&tzif_file(&[], &[3600], "")), zone(&tzif_file(&[], &[3600], "CET-1")));
}

#[test]
fn tzif_footer_rule_applies_indefinitely() {
    for (rule, reference) in [
        ("CET-1CEST,M3.5.0,M10.5.0/3", "Europe/Berlin"),
        ("PST8PDT,M3.2.0,M11.1.0", "America/Los_Angeles"),
        ("AEST-10AEDT,M10.1.0,M4.1.0/3", "Australia/Sydney"),
        ("<+1030>-10:30<+11>-11,M10.1.0,M4.1.0", "Australia/Lord_Howe"),
        ("IST-2IDT,M3.4.4/26,M10.5.0", "Asia/Jerusalem"),
        ("<-02>2<-01>,M3.5.0/-1,M10.5.0/0", "America/Nuuk"),
    ] {
        let reference = Zone::from(reference.parse::<chrono_tz::Tz>().unwrap());
        let start = epoch_ms("2025-01-01 00:00");
        let from_rule =
            zone(&tzif_file(&[(start / 1000, 1)], &[0, (reference.offset_ms(start) / 1000) as i32], rule));
        // Check every transition of 25 years, and again in later 400-year cycles.
        let rule_offset = from_rule.offsets();
        let reference_offset = reference.offsets();
        for instant in (start..epoch_ms("2050-01-01 00:00")).step_by(30 * 60_000) {
            assert_eq!(rule_offset(instant), reference_offset(instant), "{rule} at {instant}");
        }
        for instant in (start + 366 * DAY_MS..epoch_ms("2099-12-01 00:00")).step_by(91 * HOUR as usize) {
            for cycles in [1, 5, 500_000] {
                let later = instant + cycles * 146_097 * DAY_MS;
                assert_eq!(from_rule.offset_ms(later), reference.offset_ms(instant), "{rule} at {later}");
            }
        }
    }
    // Rules by day of the year: `J60` does not count February 29, and `60` does.
    for (rule, day) in
        [("AAA0BBB,J60,J300", days_from_civil(2028, 3, 1)), ("AAA0BBB,60,300", days_from_civil(2028, 3, 1))]
    {
        let zone = zone(&tzif_file(&[], &[0], rule));
        let change = day * DAY_MS + 2 * HOUR;
        assert_eq!((zone.offset_ms(change - 1), zone.offset_ms(change)), (0, HOUR), "{rule}");
    }
}

#[test]
fn corrupt_tzif_file_does_not_panic() {
    let whole = tzif_file(&[(0, 1), (1_000_000_000, 0)], &[0, 3600], "CET-1CEST,M3.5.0,M10.5.0/3");
    for length in 0..whole.len() {
        assert!(Rules::read("Test/Zone", &whole[..length]).is_none(), "{length}");
        for value in [0, 1, 0x7f, 0xff, b'9'] {
            let mut corrupt = whole.clone();
            corrupt[length] = value;
            if let Some(rules) = Rules::read("Test/Zone", &corrupt) {
                for instant in [i64::MIN, 0, epoch_ms("2026-07-01 00:00"), i64::MAX] {
                    rules.span(instant);
                }
            }
        }
    }
    for rule in [
        "CET",
        "CE-1",
        "CET-1CEST,M3.5.0",
        "CET-1CEST,M13.5.0,M10.5.0",
        "CET-1CEST,M3.5.0,M10.5.0/3x",
        "<C-1",
    ] {
        assert!(Rules::read("Test/Zone", &tzif_file(&[], &[0], rule)).is_none(), "{rule}");
    }
}

#[test]
fn local_times_in_overlaps_and_gaps_are_resolved() {
    let local = |zone: chrono_tz::Tz, text| {
        let zone = Zone::from(zone);
        let local = epoch_ms(text);
        (zone.first_instant(local), zone.last_instant(local), zone.gap(local))
    };

    let berlin = chrono_tz::Europe::Berlin;
    let same = |text| (epoch_ms(text), epoch_ms(text), None);
    assert_eq!(
        local(berlin, "2026-10-25 02:30"),
        (epoch_ms("2026-10-25 00:30"), epoch_ms("2026-10-25 01:30"), None)
    );
    assert_eq!(local(berlin, "2026-10-25 01:59"), same("2026-10-24 23:59"));
    assert_eq!(local(berlin, "2026-10-25 03:00"), same("2026-10-25 02:00"));

    let spring = epoch_ms("2026-03-29 01:30");
    assert_eq!(local(berlin, "2026-03-29 02:30"), (spring, spring, Some(epoch_ms("2026-03-29 01:00"))));
    assert_eq!(local(berlin, "2026-03-29 03:00"), same("2026-03-29 01:00"));

    // Transitions of half an hour and of a whole day.
    let howe = chrono_tz::Australia::Lord_Howe;
    assert_eq!(
        local(howe, "2026-04-05 01:45"),
        (epoch_ms("2026-04-04 14:45"), epoch_ms("2026-04-04 15:15"), None)
    );
    let skipped = epoch_ms("2011-12-30 22:00");
    assert_eq!(
        local(chrono_tz::Pacific::Apia, "2011-12-30 12:00"),
        (skipped, skipped, Some(epoch_ms("2011-12-30 10:00")))
    );
}

#[test]
fn offsets_and_zone_names_are_parsed_as_in_java() {
    for (name, seconds) in [
        ("UTC", 0),
        ("Z", 0),
        ("GMT", 0),
        ("GMT+08:00", 28800),
        ("GMT-08:00", -28800),
        ("GMT+8", 28800),
        ("UTC+8", 28800),
        ("UT-0330", -12600),
        ("+05:45", 20700),
        ("-18", -64800),
        ("GMT+1:30", 5400),
        ("UTC+01:00:36", 3636),
    ] {
        let zone: Zone = name.parse().unwrap();
        assert_eq!(zone.offset_ms(0), seconds * 1000, "{name}");
        assert_eq!(zone.to_string().parse(), Ok(zone), "{name}");
    }
    for name in
        ["", "GMT+", "GMT+18:01", "GMT+8:", "GMT 8", "+8:5", "UTC+08:60", "Mars/Phobos", "../x", "PST", "é"]
    {
        assert_eq!(name.parse::<Zone>(), Err(UnknownZone), "{name}");
    }
    assert_eq!(Zone::of_any("GMT+23:59").offset_ms(0), 24 * HOUR - 60_000);
    assert_eq!(Zone::of_any("PST").offset_ms(0), -8 * HOUR);
    assert_eq!(Zone::of_any("Mars/Phobos"), Zone::UTC);
}

#[test]
fn system_zone_files_are_loaded_only_for_valid_zone_names() {
    let directory = tempfile::tempdir().unwrap();
    let berlin = tzif_file(&[], &[3600], "CET-1CEST,M3.5.0,M10.5.0/3");
    std::fs::create_dir(directory.path().join("Europe")).unwrap();
    std::fs::write(directory.path().join("Europe/Berlin"), &berlin).unwrap();
    std::fs::write(directory.path().join("localtime"), &berlin).unwrap();
    std::fs::write(directory.path().join("Damaged"), &berlin[..60]).unwrap();
    std::fs::write(directory.path().join("tzdata.zi"), "# version 2026c\n# redo posix_only\n").unwrap();

    let has_rules = |name| system::read(directory.path(), name).is_some();
    assert!(has_rules("Europe/Berlin"));
    for name in
        ["Europe", "Europe/", "Europe//Berlin", "Europe/../localtime", "localtime", "/etc/passwd", "Damaged"]
    {
        assert!(!has_rules(name), "{name}");
    }

    assert_eq!(system::data_release(directory.path()).as_deref(), Some("2026c"));
}
