use super::*;

fn epoch_ms(text: &str) -> i64 {
    chrono::NaiveDateTime::parse_from_str(text, "%Y-%m-%d %H:%M").unwrap().and_utc().timestamp_millis()
}

const HOUR: i64 = 3_600_000;

#[test]
fn offsets_equal_those_of_the_library_in_any_year() {
    for name in ["Europe/Berlin", "Australia/Lord_Howe", "America/Nuuk", "Africa/Casablanca", "Asia/Tokyo"] {
        let reference = jiff::tz::TimeZoneDatabase::bundled().get(name).unwrap();
        let zone = Zone::new(Box::leak(Box::new(Rules::new(name, &reference))));
        let cached_offset = zone.offsets();

        // The table ends in 2570, so these transitions include more than a repeated cycle.
        for transition in reference.following(jiff::Timestamp::MIN).take(2500) {
            let start = transition.timestamp().as_millisecond();
            for instant in [start - 1000, start] {
                let expected = reference.to_offset(jiff::Timestamp::from_millisecond(instant).unwrap());
                assert_eq!(
                    cached_offset(instant),
                    i64::from(expected.seconds()) * 1000,
                    "{name} at {instant}"
                );
            }
        }
    }

    let berlin: Zone = "Europe/Berlin".parse().unwrap();
    assert_eq!(berlin.offset_ms(i64::MIN), 3_208_000);
    assert_eq!(berlin.offset_ms(epoch_ms("2026-07-01 00:00") + 500_000 * 146_097 * DAY_MS), 2 * HOUR);
}

#[test]
fn local_times_in_overlaps_and_gaps_are_resolved() {
    let local = |name: &str, text| {
        let zone: Zone = name.parse().unwrap();
        let local = epoch_ms(text);
        (zone.first_instant(local), zone.last_instant(local), zone.gap(local))
    };

    let berlin = "Europe/Berlin";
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
    let howe = "Australia/Lord_Howe";
    assert_eq!(
        local(howe, "2026-04-05 01:45"),
        (epoch_ms("2026-04-04 14:45"), epoch_ms("2026-04-04 15:15"), None)
    );
    let skipped = epoch_ms("2011-12-30 22:00");
    assert_eq!(
        local("Pacific/Apia", "2011-12-30 12:00"),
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
fn only_exact_zone_names_are_accepted() {
    for name in ["US/Pacific", "Asia/Calcutta", "CET", "EST5EDT"] {
        assert_eq!(name.parse::<Zone>().unwrap().to_string(), name);
    }
    for name in
        ["europe/berlin", "Europe", "Europe//Berlin", "localtime", "posix/Europe/Berlin", "Etc/Unknown"]
    {
        assert_eq!(name.parse::<Zone>(), Err(UnknownZone), "{name}");
    }
    assert_eq!(Zone::named_ignoring_case("europe/berlin").unwrap().to_string(), "Europe/Berlin");
}
