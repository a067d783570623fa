//! Restores one table, with its partitions, indexes and sequences, under a new name next to the current one.
//!
//! The relations are created with their old names in [staging](super::staging) schemas, so only the schema changes in
//! `pg_dump`'s statements. They are renamed and moved at the end.

use std::collections::{BTreeMap, BTreeSet};

use hasup_postgres::versions::may_decode_sql;

use super::copy::RestoredCopy;
use super::dump::{Dump, Entry};
use super::load::{ATTRIBUTES, LoadRequest, Loaded, load, omit, statement_for};
use super::put_back::{Parent, Renamed, RestoredTable, advise};
use super::sandbox::{ClusterSession, ClusterSql, QUEUE_STATEMENTS_MAX, Sandbox, Skipped};
use super::sql_text::{NAME_BYTES_MAX, QualifiedName, move_relations, parse_name, quote_name, quote_text, with_suffix};
use super::staging::{Staging, cleanup_statement};
use super::{ProgressSink, RestoreError};

/// The kinds of entries that make up the copy, apart from [`ATTRIBUTES`].
const RESTORED: [&str; 15] = [
    "CHECK CONSTRAINT",
    "CONSTRAINT",
    "DEFAULT",
    "FOREIGN TABLE",
    "INDEX",
    "INDEX ATTACH",
    "POLICY",
    "ROW SECURITY",
    "SEQUENCE",
    "SEQUENCE OWNED BY",
    "SEQUENCE SET",
    "STATISTICS DATA",
    "TABLE",
    "TABLE ATTACH",
    "TABLE DATA",
];
/// The kinds of entries that are only printed, as they would tie the copy to the live tables or take their names.
const PRINTED: [&str; 4] = ["FK CONSTRAINT", "RULE", "STATISTICS", "TRIGGER"];

/// Lists the table `{oid}`, its descendants, and their indexes and sequences.
const RELATIONS_QUERY: &str = "\
with recursive tables(id) as (select {oid}::oid union select inhrelid from pg_inherits join tables on inhparent = id),
relations(id, table_id) as (
    select id, id from tables
    union select indexrelid, id from pg_index join tables on indrelid = id
    union select objid, id from pg_depend join tables on refobjid = id join pg_class on oid = objid
    where classid = 'pg_class'::regclass and refclassid = classid and deptype in ('a', 'i') and relkind = 'S')
select nspname, relname, id, table_id, pg_get_userbyid(relowner), pg_get_userbyid(nspowner), pg_table_size(id),
    relpersistence, relkind, relispartition
from relations join pg_class c on c.oid = id join pg_namespace n on n.oid = relnamespace order by id <> {oid}, id";

/// A relation of the copy.
#[derive(Debug, Clone)]
struct Relation {
    name: QualifiedName,
    oid: String,
    /// The OID of the table, which for a table is its own.
    table_oid: String,
    owner: String,
    schema_owner: String,
    bytes: u64,
    is_unlogged: bool,
    /// Whether this is a table that is neither partitioned nor foreign.
    holds_rows: bool,
    is_partition: bool,
}

impl Relation {
    fn is_table(&self) -> bool {
        self.oid == self.table_oid
    }
}

/// Refuses early if the cluster has no such database.
pub async fn check(cluster: &dyn ClusterSql, request: &LoadRequest) -> Result<(), RestoreError> {
    request.name_for("table")?;
    let session = ClusterSession::open_maintenance(cluster).await?;
    let found =
        session.run(&format!("select from pg_database where datname = {}", quote_text(&request.database))).await;
    session.close().await;
    if found?.is_empty() {
        let database = &request.database;
        return Err(RestoreError::Refused(format!(
            "the cluster has no database `{database}`. If it was dropped, restore all of it, without --table"
        )));
    }
    Ok(())
}

/// Restores the table that the operator called `table` from `copy`.
pub async fn restore(
    cluster: &dyn ClusterSql,
    copy: &RestoredCopy,
    request: &LoadRequest,
    table: &str,
    progress: ProgressSink<'_>,
) -> Result<Loaded, RestoreError> {
    let relations = find_relations(copy, &request.database, table).await?;
    request.refuse_foreign_code(copy, &filter_for(&relations)).await?;
    let session = ClusterSession::open(cluster, &request.database).await?;
    let loaded = restore_in(cluster, &session, copy, request, &relations, progress).await;
    let cleanup = cleanup_statement(&session.staging_name());
    session.close().await;
    if loaded.as_ref().is_err_and(|error| !matches!(error, RestoreError::UnknownOutcome(_)))
        && let Ok(session) = ClusterSession::open(cluster, &request.database).await
    {
        let _dropped_later = session.run(&cleanup).await;
        session.close().await;
    }
    loaded
}

fn list_oids<'a>(relations: impl IntoIterator<Item = &'a Relation>) -> String {
    relations.into_iter().map(|relation| relation.oid.as_str()).collect::<Vec<_>>().join(",")
}

/// Returns the condition on the copy's `pg_class` that selects `relations`.
fn filter_for(relations: &[Relation]) -> String {
    format!("oid in ({})", list_oids(relations))
}

/// Returns the parents of the tables `oids` that are not among them, each with the OID of its child.
async fn find_parents(copy: &RestoredCopy, database: &str, oids: &str) -> Result<Vec<(String, Parent)>, RestoreError> {
    let sql = format!(
        "select inhrelid, inhparent::regclass, pg_get_expr(relpartbound, oid) from pg_inherits join pg_class on oid = inhrelid
         where inhrelid in ({oids}) and inhparent not in ({oids}) order by inhrelid, inhseqno"
    );
    let parent = |row: Vec<Option<String>>| {
        let [child, name, bound] = <[_; 3]>::try_from(row).ok()?;
        Some((child?, Parent { name: name?, bound }))
    };
    Ok(copy.query(database, &sql).await?.into_iter().filter_map(parent).collect())
}

/// Returns the relations to restore. The first is the table itself.
async fn find_relations(copy: &RestoredCopy, database: &str, text: &str) -> Result<Vec<Relation>, RestoreError> {
    let literal = quote_text(text);
    let as_sql = parse_name(text).map_or("false".to_owned(), |(schema, name)| {
        format!(
            "relname = {} and nspname = {}",
            quote_text(&name),
            schema.map_or("nspname".into(), |it| quote_text(&it))
        )
    });
    // The name is read as SQL first. A shell may have removed its quotes, so it is then tried as it is spelled.
    let mut found = Vec::new();
    for condition in [as_sql, format!("{literal} in (relname::text, nspname || '.' || relname)")] {
        let sql = format!(
            "select c.oid, c.oid::regclass from pg_class c join pg_namespace n on n.oid = relnamespace
             where relkind in ('r', 'p') and relpersistence <> 't' and c.oid >= 16384 and {condition} order by nspname"
        );
        if found.is_empty() {
            found = copy.query(database, &sql).await?;
        }
    }
    let column = |row: &Vec<Option<String>>, at: usize| row.get(at).cloned().flatten().unwrap_or_default();
    let [table] = &found[..] else {
        let names: Vec<_> = found.iter().map(|row| column(row, 1)).collect();
        return Err(RestoreError::Refused(match names.is_empty() {
            true => format!("`{database}` had no table `{text}` at that time. Look for it with --shell, or earlier"),
            false => format!("`{text}` names several tables. Choose one of: {}", names.join(", ")),
        }));
    };
    let rows = copy.query(database, &RELATIONS_QUERY.replace("{oid}", &column(table, 0))).await?;
    let relation = |row| Relation {
        name: QualifiedName { schema: column(row, 0), name: column(row, 1) },
        oid: column(row, 2),
        table_oid: column(row, 3),
        owner: column(row, 4),
        schema_owner: column(row, 5),
        bytes: column(row, 6).parse().unwrap_or_default(),
        is_unlogged: column(row, 7) == "u",
        holds_rows: column(row, 8) == "r",
        is_partition: column(row, 9) == "t",
    };
    Ok(rows.iter().map(relation).collect())
}

async fn restore_in(
    cluster: &dyn ClusterSql,
    session: &ClusterSession<'_>,
    copy: &RestoredCopy,
    request: &LoadRequest,
    relations: &[Relation],
    progress: ProgressSink<'_>,
) -> Result<Loaded, RestoreError> {
    let root = &relations[0];
    let tables: Vec<_> = relations.iter().filter(|relation| relation.is_table()).collect();
    // The current level of the WAL proves nothing if a slot that is created during the restore can raise it.
    let may_be_decoded = session.values(&format!("select {}::text", may_decode_sql())).await? == ["true"];
    let bytes: u64 = relations.iter().map(|relation| relation.bytes).sum();
    // See `hide_from_logical_decoding`.
    cluster.require_space(if may_be_decoded { 2 * bytes } else { bytes }).await?;
    let new_names = choose_names(session, request, relations).await?;
    let oids = list_oids(tables.iter().copied());
    let parents = find_parents(copy, &request.database, &oids).await?;
    let used_names = request.used_names(copy, &filter_for(relations)).await?;
    let arguments: Vec<_> = tables.iter().map(|table| format!("--table={}", table.name.quoted())).collect();
    let (mut dump, mut entries) = Dump::start(copy, &request.database, &arguments).await?;
    let lacking = select_entries(&mut entries, relations);

    let schemas: BTreeMap<_, _> = relations.iter().map(|it| (it.name.schema.as_str(), &it.schema_owner)).collect();
    let staging = Staging::create(session, request, used_names, schemas.len()).await?;
    let staged_schemas: StagedSchemas<'_> = schemas.keys().copied().zip(staging.schemas.iter().cloned()).collect();
    let staged = |relation: &Relation, name: &str| staged_name(&staged_schemas, relation, name);
    stage_entries(&mut entries, relations, &parents, &staged_schemas);
    if may_be_decoded {
        hide_from_logical_decoding(&mut entries, &tables, &staged_schemas);
    }
    let privileges: Vec<_> = entries.extract_if(.., |entry| entry.kind == "ACL").collect();
    let list: Vec<_> = staging.schemas.iter().map(|schema| format!("'{schema}'::regnamespace")).collect();
    let is_staged = format!("relnamespace in ({})", list.join(","));
    let mut sandbox = Sandbox::create(session, Some(&staging), Skipped::new(request.skip_failed)).await?;
    let rows = load(&entries, Some(request.foreign_code_guard(&is_staged)), &mut dump, &mut sandbox, progress).await?;

    let sql = format!("select relnamespace::regnamespace || '.' || relname from pg_class where {is_staged}");
    let created: BTreeSet<_> = session.values(&sql).await?.into_iter().collect();
    let exists = |it: &Relation| created.contains(&format!("{}.{}", staged_schemas[&*it.name.schema], it.name.name));
    if !exists(root) {
        let reason = sandbox.skipped.describe().into_iter().next().unwrap_or_default();
        return Err(RestoreError::Rejected(format!("could not restore {reason}")));
    }
    let restored: Vec<_> = relations.iter().zip(&new_names).filter(|(relation, _)| exists(relation)).collect();
    // The owner's default privileges have applied to the new relations, but the dump's grants start from none.
    let reset = format!(
        "select distinct format('revoke all on %s from %s;', oid::regclass,
             case grantee when 0 then 'public' else grantee::regrole::text end)
         from pg_class, aclexplode(relacl) where {is_staged} and grantee <> relowner;
         select format('grant all on %s to %s;', oid::regclass, relowner::regrole)
         from pg_class where {is_staged} and relacl is not null"
    );
    run_in_steps(session, &staging, &session.values(&reset).await?).await?;
    for entry in &privileges {
        sandbox.push(statement_for(entry, &BTreeMap::new())).await?;
    }
    let skipped = sandbox.finish().await?;
    let mut renames = Vec::new();
    for (relation, name) in restored.iter().filter(|(relation, name)| relation.name.name != **name) {
        renames.push(format!("alter table {} rename to {};", staged(relation, &relation.name.name), quote_name(name)));
    }
    run_in_steps(session, &staging, &renames).await?;

    // From here on, everything is in the last transaction.
    let mut script = String::new();
    for (schema, owner) in &schemas {
        if session.run(&format!("select from pg_namespace where nspname = {}", quote_text(schema))).await?.is_empty() {
            script += &format!("create schema {} authorization {};", quote_name(schema), quote_name(owner));
        }
    }
    for (table, name) in restored.iter().filter(|(relation, _)| relation.is_table()) {
        script += &format!("alter table {} set schema {};", staged(table, name), quote_name(&table.name.schema));
    }
    session.run(&script).await?;
    staging.finish().await?;
    let mut renamed = Vec::new();
    for (relation, new) in restored {
        let (QualifiedName { schema, name }, is_plain_table) =
            (&relation.name, relation.holds_rows && !relation.is_partition);
        renamed.push(Renamed { schema, old: name, new, is_plain_table });
    }
    let parents = parents.into_iter().filter_map(|(child, parent)| (child == root.oid).then_some(parent)).collect();
    let (database, owner) = (&request.database, &root.owner);
    let table = RestoredTable { database, owner, oids, relations: renamed, parents, lacking: &lacking };
    let (name, mut advice) = advise(session, copy, &table).await?;
    let sql = format!(
        "select from pg_attribute join pg_type t on t.oid = atttypid
         where attrelid in ({}) and attnum > 0 and 'oid'::regtype in (t.oid, typbasetype)
             and exists (select from pg_largeobject_metadata) limit 1",
        table.oids
    );
    if !copy.query(database, &sql).await?.is_empty() {
        advice.insert_str(
            0,
            "Large objects that the rows refer to are not restored. A restore without --table has them.\n\n",
        );
    }
    if relations.iter().any(|relation| relation.is_unlogged) {
        advice.insert_str(0, "Backups hold no rows of unlogged tables.\n\n");
    }
    session.commit(&name).await?;
    Ok(Loaded { name, rows, advice, skipped: skipped.describe() })
}

/// The staging schema for each schema of the copy.
type StagedSchemas<'a> = BTreeMap<&'a str, String>;

/// Returns the SQL name of `relation` in its staging schema, where it is called `name`.
fn staged_name(schemas: &StagedSchemas<'_>, relation: &Relation, name: &str) -> String {
    format!("{}.{}", schemas[&*relation.name.schema], quote_name(name))
}

async fn run_in_steps(
    session: &ClusterSession<'_>,
    staging: &Staging<'_>,
    statements: &[String],
) -> Result<(), RestoreError> {
    for chunk in statements.chunks(QUEUE_STATEMENTS_MAX) {
        session.run(&chunk.concat()).await?;
        staging.limit_locks().await?;
    }
    Ok(())
}

/// Returns the entry that creates `table`, after [`stage_entries`] has changed its schema.
fn find_entry<'a>(entries: &'a mut [Entry], table: &Relation, schemas: &StagedSchemas<'_>) -> Option<&'a mut Entry> {
    let schema = &schemas[&*table.name.schema];
    entries.iter_mut().find(|it| it.name == table.name.name && it.schema == *schema && it.kind.ends_with("TABLE"))
}

/// Directs the entries to the staging schemas.
fn stage_entries(
    entries: &mut [Entry],
    relations: &[Relation],
    parents: &[(String, Parent)],
    schemas: &StagedSchemas<'_>,
) {
    let names: BTreeSet<_> = relations.iter().map(|relation| &relation.name).collect();
    let new_schema = |name: &QualifiedName| names.contains(name).then(|| schemas[&*name.schema].clone());
    for entry in entries.iter_mut() {
        for sql in [&mut entry.definition, &mut entry.drop_statement, &mut entry.copy_statement] {
            *sql = move_relations(sql, &new_schema);
        }
        entry.schema = schemas.get(&*entry.schema).cloned().unwrap_or_default();
    }
    // A child takes its columns from a live parent, and leaves it at once, as its rows would appear there.
    for (oid, parent) in parents.iter().filter(|(_, parent)| parent.bound.is_none()) {
        if let Some(child) = relations.iter().find(|relation| relation.oid == *oid)
            && let Some(entry) = find_entry(entries, child, schemas)
        {
            let child = staged_name(schemas, child, &child.name.name);
            entry.definition += &format!("alter table {child} no inherit {};", parent.name);
        }
    }
}

/// Has the rows loaded into unlogged tables, which are then made logged. Logical decoding skips that rewrite. It would
/// otherwise send the rows to consumers of all tables, and a subscriber stops at a table that it does not have.
fn hide_from_logical_decoding(entries: &mut Vec<Entry>, tables: &[&Relation], schemas: &StagedSchemas<'_>) {
    let mut rewrites = Vec::new();
    for table in tables.iter().filter(|table| table.holds_rows && !table.is_unlogged) {
        let Some(entry) = find_entry(entries, table, schemas) else { continue };
        entry.definition = entry.definition.replacen("CREATE TABLE ", "CREATE UNLOGGED TABLE ", 1);
        rewrites.push(Entry {
            kind: "LOGGING OF".to_owned(),
            definition: format!("alter table if exists {} set logged", staged_name(schemas, table, &table.name.name)),
            name: entry.name.clone(),
            schema: entry.schema.clone(),
            owner: entry.owner.clone(),
            ..Entry::default()
        });
    }
    // Before the indexes, which a rewrite would build again.
    let later = entries.split_off(entries.iter().rposition(|entry| entry.has_data).map_or(entries.len(), |at| at + 1));
    entries.extend(rewrites.into_iter().chain(later));
}

/// Keeps the entries of the copy, and returns the triggers and other parts that it lacks.
fn select_entries(entries: &mut Vec<Entry>, relations: &[Relation]) -> Vec<Entry> {
    let root = &relations[0];
    // If the table is itself a partition, its copy stands alone.
    let attaches_root = |entry: &Entry| {
        let is_named = |it: &Relation| it.name.schema == entry.schema && it.name.name == entry.name;
        entry.kind.ends_with(" ATTACH") && relations.iter().any(|it| it.table_oid == root.oid && is_named(it))
    };
    let is_kept = |kind: &str| RESTORED.contains(&kind) || ATTRIBUTES.contains(&kind);
    let omitted = omit(entries, |entry| !is_kept(&entry.kind) || attaches_root(entry));
    entries.retain(|entry| !entry.schema.is_empty());
    omitted.into_iter().filter(|entry| PRINTED.contains(&&*entry.kind)).collect()
}

/// Returns a free name for each relation.
async fn choose_names(
    session: &ClusterSession<'_>,
    request: &LoadRequest,
    relations: &[Relation],
) -> Result<Vec<String>, RestoreError> {
    let old = &relations[0].name.name;
    let new = request.name_for(old)?;
    let unique = format!("_{:08x}", uuid::Uuid::new_v4().as_fields().0);
    let candidates = |(index, relation): (usize, &Relation)| {
        let name = &relation.name.name;
        let similar = name.strip_prefix(old).map(|rest| format!("{new}{rest}")).or((*old == new).then(|| name.clone()));
        let others = [with_suffix(name, &request.suffix()), with_suffix(name, &format!("{unique}_{index}"))];
        let all = similar.into_iter().chain(others).filter(|name| name.len() <= NAME_BYTES_MAX);
        let all = all.map(|name| QualifiedName { schema: relation.name.schema.clone(), name });
        all.take(if index == 0 { 1 } else { 3 }).collect::<Vec<_>>()
    };
    let candidates: Vec<_> = relations.iter().enumerate().map(candidates).collect();
    let list: Vec<_> = candidates.iter().flatten().map(|name| quote_text(&name.quoted())).collect();
    let sql = format!(
        "select name from unnest(array[{}]) name where to_regclass(name) is not null or to_regtype(name) is not null",
        list.join(",")
    );
    let mut taken: BTreeSet<_> = session.values(&sql).await?.into_iter().collect();
    let staged: BTreeSet<_> = relations.iter().map(|relation| &relation.name).collect();
    let choose = |(candidates, relation): (&Vec<QualifiedName>, &Relation)| {
        let mut free = candidates.iter().filter(|name| **name == relation.name || !staged.contains(name));
        let chosen = free.find(|name| taken.insert(name.quoted())).map(|name| name.name.clone());
        chosen.ok_or_else(|| RestoreError::Refused(format!("`{new}` exists already. Choose another name with --as")))
    };
    candidates.iter().zip(relations).map(choose).collect()
}
