//! What a node tells `hasup root` of its role, in words that the release which runs there knows.

use hasup_core::role::{Known, Standing};

use super::protocol::{News, Order, RootStatus};

/// Returns what the `hasup root` that says `root` of itself is to be told of `role`; nothing where that is just being taken or ended. `news` is what
/// the node knows of its cluster.
pub fn order(role: &Known, news: impl FnOnce() -> News, root: &RootStatus) -> Option<Order> {
    let Known { generation, until, standing, .. } = *role;
    let news = || root.takes_news().then(|| known_to(root, news()));
    Some(match standing {
        Standing::Leaving if root.takes_news() => Order::Leave { generation, until },
        Standing::Active | Standing::Leaving => Order::Active { generation, until, news: news() },
        Standing::Alone if root.knows_jobs() => Order::Alone { generation, until, news: news().unwrap_or_default() },
        // for an earlier release there is no active node then
        Standing::Alone => Order::Standby { generation, news: news().map(|news| News { active: None, ..news }) },
        Standing::Standby => Order::Standby { generation, news: news() },
        Standing::Unknown | Standing::Ending => return None,
    })
}

/// Leaves out what an earlier release would refuse.
fn known_to(root: &RootStatus, mut news: News) -> News {
    if !root.mirrors() {
        (news.cluster, news.others) = Default::default();
    }
    if !root.knows_fixed() {
        news.fixed.clear();
    }
    if !root.knows_jobs() {
        news.jobs.clear();
        news.parted.clear();
    }
    news
}

#[cfg(test)]
mod tests {
    use hasup_core::types::{BootTime, Generation};

    use super::*;

    #[test]
    fn an_older_root_is_told_what_it_knows() {
        let role = |standing| Known { generation: Generation(4), standing, until: BootTime(9), ..Known::default() };
        let news = || News {
            cluster: "c".to_owned(),
            others: vec!["n2".parse().unwrap()],
            fixed: vec![("n2".parse().unwrap(), [10, 0, 0, 1].into())],
            jobs: vec!["jobs/a".to_owned().try_into().unwrap()],
            ..News::default()
        };
        let told = |standing, speaks| {
            let root = RootStatus { speaks, ..RootStatus::default() };
            order(&role(standing), news, &root).map(|order| serde_json::to_string(&order).unwrap())
        };
        let first = told(Standing::Active, 0).unwrap();
        assert_eq!(first, r#"{"active":{"generation":4,"until":9}}"#);
        assert_eq!(told(Standing::Leaving, 0).unwrap(), first, "it does not know that one can leave");
        assert!(told(Standing::Leaving, 1).unwrap().starts_with(r#"{"leave":"#));
        let words = ["\"cluster\"", "\"others\"", "\"fixed\"", "\"jobs\""];
        for (speaks, known) in [(1, 0), (2, 2), (3, 3), (4, 4)] {
            let line = told(Standing::Standby, speaks).unwrap();
            assert_eq!(words.map(|word| line.contains(word)), [0, 1, 2, 3].map(|at| at < known), "{speaks}");
        }
        assert!(told(Standing::Alone, 3).unwrap().starts_with(r#"{"standby":"#), "as ever");
        assert!(told(Standing::Alone, 4).unwrap().starts_with(r#"{"alone":"#));
        for standing in [Standing::Unknown, Standing::Ending] {
            assert_eq!(told(standing, 3), None, "{standing:?}");
        }
    }
}
