//! The commands that Redis, its bundled modules or Valkey have, and Pontoon doesn't.

const NAMES: &str = "\
    arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset \
    arnext arop arring arscan arseek arset backup bf.debug cf.add cf.addnx cf.compact cf.count cf.debug \
    cf.del cf.exists cf.info cf.insert cf.insertnx cf.loadchunk cf.mexists cf.reserve cf.scandump \
    client|capa client|import-source client|pause clusterscan cluster|addslots cluster|addslotsrange \
    cluster|bumpepoch cluster|cancelslotmigrations cluster|count-failure-reports cluster|countkeysinslot \
    cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslot cluster|flushslots \
    cluster|forget cluster|getkeysinslot cluster|getslotmigrations cluster|links cluster|meet \
    cluster|migrateslots cluster|migration cluster|myshardid cluster|replicas cluster|replicate \
    cluster|reset cluster|saveconfig cluster|set-config-epoch cluster|setslot cluster|slaves \
    cluster|slot-stats cluster|syncslots cms.incrby cms.info cms.initbydim cms.initbyprob cms.merge \
    cms.query commandlog commandlog|get commandlog|help commandlog|len commandlog|reset failover \
    ft.aliaslist ft.config ft.config|get ft.config|help ft.config|set ft.cursor ft.cursor|del \
    ft.cursor|read ft.dictadd ft.dictdel ft.dictdump ft.explain ft.explaincli ft.hybrid ft.profile \
    ft.spellcheck ft.sugadd ft.sugdel ft.sugget ft.suglen ft.syndump ft.synupdate himport hotkeys \
    hotkeys|get hotkeys|help hotkeys|reset hotkeys|start hotkeys|stop lolwut memory|doctor \
    memory|malloc-stats memory|purge memory|stats migrate module|load module|loadex module|unload \
    pfdebug pfselftest psync replconf replicaof restore-asking script|debug script|show slaveof sync \
    tdigest.add tdigest.byrank tdigest.byrevrank tdigest.cdf tdigest.create tdigest.info tdigest.max \
    tdigest.merge tdigest.min tdigest.quantile tdigest.rank tdigest.reset tdigest.revrank \
    tdigest.trimmed_mean topk.add topk.count topk.incrby topk.info topk.list topk.query topk.reserve \
    trimslots ts.add ts.alter ts.create ts.createrule ts.decrby ts.del ts.deleterule ts.get ts.incrby \
    ts.info ts.madd ts.mget ts.mrange ts.mrevrange ts.nrange ts.nrevrange ts.queryindex ts.querylabels \
    ts.range ts.read ts.revrange vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange \
    vrem vsetattr vsim xidmprecord";

/// Whether `name` is such a command, or a subcommand like `client|pause`. It must be in lower case.
pub(super) fn contains(name: &str) -> bool {
    NAMES.split(' ').any(|known| known == name)
}
