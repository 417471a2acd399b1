//! Labels, waves and times of day.

use std::collections::BTreeMap;

use grayfin_types::{
    ClusterId,
    fleet::Wave,
    windows::{Selector, TimeOfDay},
};

fn labels(text: &str) -> BTreeMap<String, String> {
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    pairs.map(|(label, value)| (label.to_owned(), value.to_owned())).collect()
}

#[test]
fn a_selector_wants_all_of_its_labels() {
    let selector: Selector = " region=sh , env=prod ".parse().unwrap();
    assert_eq!(selector.to_string(), "env=prod,region=sh");
    assert!(selector.matches(&labels("env=prod,region=sh,pair=dr1")));
    assert!(!selector.matches(&labels("env=prod")));
    assert!("".parse::<Selector>().unwrap().matches(&labels("")));
    for bad in ["env", "env=", "=prod", "env=prod,", "env=a,env=b"] {
        assert!(bad.parse::<Selector>().is_err(), "{bad}");
    }
}

#[test]
fn a_wave_takes_names_beside_labels_and_all_where_it_has_neither() {
    let (trade, risk) = (ClusterId::new("trade").unwrap(), ClusterId::new("risk").unwrap());
    let mut wave = Wave::catch_all("all");
    assert!(wave.selects(&trade, &labels("")));
    wave.clusters.insert(trade.clone());
    assert!(wave.selects(&trade, &labels("")) && !wave.selects(&risk, &labels("env=test")));
    wave.select = "env=test".parse().unwrap();
    assert!(wave.selects(&risk, &labels("env=test")) && !wave.selects(&risk, &labels("")));
}

#[test]
fn a_time_of_day_has_two_digits_each() {
    assert_eq!("07:05".parse::<TimeOfDay>().unwrap().to_string(), "07:05");
    for bad in ["7:05", "24:00", "12:60", "1205", "+1:00", "12:5", ""] {
        assert!(bad.parse::<TimeOfDay>().is_err(), "{bad}");
    }
}
