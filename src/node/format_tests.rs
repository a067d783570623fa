//! Pins the formats of the node's files, of its records, and of the payloads that daemons exchange.

use format_pins::{FormatPins, assert_literals_unchanged};
use hasup_api::problem::Problem;
use hasup_api::recovery::AuthenticatedEpochNotice;
use hasup_api::salvage::SalvageEntryInfo;
use hasup_backup::schedule::BackupPolicy;
use hasup_backup::target::{Credentials, Location, TargetMarker};
use hasup_base::config::Secret;
use hasup_ha::operations::ca_rotation::CaRotation;
use hasup_ha::operations::major_upgrade::MajorUpgrade;
use hasup_ha::operations::restart::RollingRestart;
use hasup_ha::operations::secret_rotation::RotatedSecret;
use hasup_ha::operations::update::UpdateRecord;
use hasup_notify::receiver::{Channel, MailChannel, MailTls, Receiver, WebhookFormat};
use hasup_restore::start_from::RestoreJournal;

use crate::admin::major_upgrade::report::DatabaseVersion;
use crate::backup::files::RecoveryKeyIds;
use crate::backup::keys::KeysFailure;
use crate::backup::records::{BackupResults, BackupSettings, CatalogRecord};
use crate::backup::restored_cluster::RestoredCluster;
use crate::backup::sql_sessions::SqlRequest;
use crate::backup::verify::RestoreTests;
use crate::cluster::address_hints::AddressHint;
use crate::cluster::ca::RetiredCasRecord;
use crate::cluster::major_upgrade::WayBackFault;
use crate::cluster::membership::MembershipReports;
use crate::cluster::notice::PeerNotice;
use crate::cluster::operations::InPlaceRestore;
use crate::cluster::operations::Orders;
use crate::cluster::receivers::{DeliveryFailures, Receivers};
use crate::cluster::site::messages::{Pairing, SiteCall, SiteState};
use crate::control::held_role::HeldActiveRole;
use crate::database::collation_comparison::CollationFinding;
use crate::database::copy_source::NamedSources;
use crate::database::damage::DamageRecord;
use crate::database::damage::peer::{FileSizes, PageRequest};
use crate::database::history::{ForkPoint, RebuildSource};
use crate::database::manual_promotion::ForeignTimeline;
use crate::database::password::ForwardedAdminRequest;
use crate::database::restored_copy::{PreparedCopy, SwitchJournal};
use crate::database::roles_record::RolesRecord;
use crate::database::slot_incidents::SlotIncidents;
use crate::database::source::PersistedSource;
use crate::database::tls::{PresentedCertificates, TlsRecord, TlsRequest};
use crate::database::user_slots::UserSlotsReport;
use crate::links::interrupted_jobs::InterruptionMark;
use crate::links::pool::peer::{PoolPeerRequest, Readiness};
use crate::links::pool::records::{PoolReports, PoolRules, PoolSettings, PoolShares};
use crate::links::roles::drift::RolesDrift;
use crate::links::roles::peer::RolesPeerRequest;
use crate::notify::queue::SharedQueue;
use crate::recovery::auto_rejoin::FailedRejoin;
use crate::recovery::lost_rotation::{KnownRotations, RevivedSecret};
use crate::recovery::preservation::PreservationJournal;
use crate::recovery::single_node::{EpochStart, PendingRecovery};
use crate::recovery::store_repair::PendingStoreRepair;
use crate::recovery::unreplicated::UnreplicatedWrites;
use crate::status::host_events::AliveMarker;

/// Returns settings and credentials for each kind of target. Their enums are tagged internally, and cannot be sampled.
fn backup_settings() -> [(BackupSettings, Credentials); 3] {
    let text = || "a".to_owned();
    let s3 = Location::S3 {
        bucket: text(),
        prefix: text(),
        endpoint: text(),
        port: 1,
        region: text(),
        is_path_style: true,
        ca_pem: Some(text()),
    };
    let sftp = Location::Sftp { user: text(), host: text(), port: 1, path: text(), host_keys: vec![text()] };
    let settings = |location| BackupSettings {
        is_enabled: true,
        target_id: text(),
        location,
        encrypted_credentials: text(),
        policy: BackupPolicy::default(),
        enabled_at_ms: 1,
        encryption: None,
    };
    [
        (settings(Location::Directory { path: "/a".into() }), Credentials::None),
        (settings(s3), Credentials::AccessKey { id: text(), secret: Secret::new("a") }),
        (settings(sftp), Credentials::SshKey { private_key: Secret::new("a") }),
    ]
}

#[test]
fn formats_are_unchanged() {
    FormatPins::new(env!("CARGO_MANIFEST_DIR"))
        .binary::<HeldActiveRole>("held active role")
        .binary::<ForwardedAdminRequest>("forwarded admin request")
        .binary::<UserSlotsReport>("user slots")
        .json::<RestoreTests>("test restores")
        .json::<SqlRequest>("statements of a restore")
        .json::<AddressHint>("address hint")
        .json::<PeerNotice>("peer notice")
        .json::<MembershipReports>("membership reports")
        .json::<DamageRecord>("damage record")
        .json::<PageRequest>("page request")
        .json::<CollationFinding>("collation finding")
        .json::<FileSizes>("file sizes")
        .json::<NamedSources>("named sources of rebuilds")
        .json::<ForkPoint>("fork point")
        .json::<RebuildSource>("rebuild source")
        .json::<ForeignTimeline>("foreign timeline")
        .json::<PersistedSource>("replication source")
        .json::<InterruptionMark>("interrupted job")
        .json::<PendingRecovery>("pending recovery")
        .json::<EpochStart>("epoch start")
        .json::<FailedRejoin>("failed rejoin")
        .json::<AuthenticatedEpochNotice>("epoch notice")
        .json::<PreservationJournal>("preservation journal")
        .json::<SalvageEntryInfo>("salvage entry")
        .json::<PendingStoreRepair>("pending store repair")
        .json::<UnreplicatedWrites>("unreplicated writes")
        .json::<AliveMarker>("alive marker")
        .json::<UpdateRecord>("update lock")
        .json::<Pairing>("pairing")
        .json::<SiteCall>("site call")
        .json::<SiteState>("site state")
        .json::<hasup_ha::zones::Zones>("zones")
        .json::<crate::cluster::replicas::FutureReplicas>("future replicas")
        .json::<PoolSettings>("pool settings")
        .json::<PoolReports>("pool reports")
        .json::<PoolRules>("pool rules")
        .json::<PoolShares>("pool shares")
        .json::<PoolPeerRequest>("pool request")
        .json::<Readiness>("pool readiness")
        .json::<InPlaceRestore>("in-place restore")
        .json::<MajorUpgrade>("major upgrade")
        .json::<WayBackFault>("way back fault")
        .json::<DatabaseVersion>("database version")
        .json::<PreparedCopy>("prepared copy")
        .json::<SwitchJournal>("switch journal")
        .json::<RestoreJournal>("restore journal")
        .json::<RestoredCluster>("restored cluster")
        .json::<RecoveryKeyIds>("recovery key ids")
        .json::<BackupResults>("backup results")
        .json::<CatalogRecord>("backup catalog")
        .json::<TargetMarker>("backup target marker")
        .value("backup settings", &backup_settings())
        .json::<KeysFailure>("keys failure")
        .value("receivers", &receivers())
        .json::<DeliveryFailures>("delivery failures")
        .json::<SharedQueue>("notification queue")
        .json::<CaRotation>("CA rotation")
        .json::<RollingRestart>("rolling restart")
        .json::<RotatedSecret>("rotated secret")
        .json::<RetiredCasRecord>("retired CAs")
        .json::<Orders>("orders of operations")
        .json::<KnownRotations>("known rotations")
        .json::<RevivedSecret>("revived secret")
        .json::<SlotIncidents>("slot incidents")
        .json::<Problem>("saved problem")
        .json::<TlsRecord>("postgres tls")
        .json::<PresentedCertificates>("presented certificates")
        .json::<TlsRequest>("postgres tls request")
        .json::<RolesRecord>("roles")
        .json::<RolesDrift>("drift of roles")
        .json::<RolesPeerRequest>("roles request")
        .assert_unchanged();
}

/// Returns a receiver of each kind, which the generated samples cannot cover, as the channel has an internal tag.
fn receivers() -> Receivers {
    let (text, secret) = (|text: &str| text.to_owned(), || Secret::new("secret"));
    let mail = MailChannel {
        to: text("a@b"),
        from: text("c@d"),
        host: text("e"),
        port: 25,
        tls: MailTls::Starttls,
        user: Some(text("f")),
        password: Some(secret()),
    };
    let channels = [
        Channel::Mail(mail),
        Channel::Webhook { url: secret(), format: WebhookFormat::Slack, token: Some(secret()) },
        Channel::Heartbeat { url: secret() },
    ];
    let receiver = |channel| Receiver {
        name: text("g"),
        channel,
        period_seconds: Some(1),
        ca_pem: Some(text("h")),
        label: Some(text("i")),
    };
    Receivers { by_id: channels.into_iter().map(|channel| (text(channel.kind()), receiver(channel))).collect() }
}

#[test]
fn texts_that_other_releases_depend_on_are_unchanged() {
    let literals = [
        "the cluster was recovered without the answering node, too",
        "hasup 2026 life of a cluster",
        "hasup 2026 application password",
        "hasup 2026 password of nodes",
        "application password app",
        "hasup api token",
        "hasup metrics token",
        "hasup web UI session",
        "hasup 2026 credentials of the backup target",
        "hasup 2027 passwords of roles",
        "postgres.roles",
        "postgres.tls",
        "postgres.tls.presented",
        "backup.settings",
        "backup.results",
        "backup.catalog",
        "notify.receivers",
        "notify.failures",
        "notify.queue",
    ];
    assert_literals_unchanged(env!("CARGO_MANIFEST_DIR"), &literals);
}
