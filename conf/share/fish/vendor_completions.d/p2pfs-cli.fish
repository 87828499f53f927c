# fish completion for p2pfs-cli and p2pfs-node
function __p2pfs_cli
    set -l words (commandline -opc)
    set -l current (commandline -ct | string unescape)
    set -l lines ($words[1] __complete words $words[2..-1] "$current" 2>/dev/null)
    if test "$lines[1]" = files
        set -l option (string match -r -- '^--[a-z-]+=' $current)
        for file in (__fish_complete_path (string replace -- "$option" '' "$current"))
            echo "$option$file"
        end
    else
        printf '%s\n' $lines[2..-1]
    end
end
complete -c p2pfs-cli -f -a '(__p2pfs_cli)'
complete -c p2pfs-node -a 'setup init join s3 restore accept install'
complete -c p2pfs-node -a '--config= --listen= --data= --check-config --print-config --new-secret --help --version' -n 'string match -q -- "-*" (commandline -ct)'
complete -c p2pfs-node -s o -x -a 'node.name= node.data_dir= node.id= node.listen= node.advertise= node.control= node.control_mode= node.control_rights= node.zone= node.always_on= node.capacity= node.capacity_from= node.buffers= node.spool= node.disk_threads= node.max_connections= cluster.secret= cluster.secret_file= cluster.seeds= cluster.bootstrap_expect= cluster.replicas= cluster.parity= cluster.write_quorum= cluster.tombstone_life= cluster.tls_cert= cluster.tls_key= cluster.tls_ca= storage.hash= storage.chunker= storage.disks= storage.disk_timeout= storage.wake_at= storage.max_size= storage.reserve_free= storage.page_cache= storage.max_pins= storage.gc_grace= storage.scrub_period= repair.probe_interval= repair.probe_timeout= repair.suspicion_min= repair.out_after= repair.part_time_out_after= repair.rate= repair.idle_rate= repair.audit_interval= repair.sync_interval= repair.push_pull_interval= gateway.listen= gateway.anonymous= gateway.key_login= gateway.names= gateway.share_listen= gateway.share_url= gateway.auto_https= gateway.tls_cert= gateway.tls_key= gateway.trusted_proxies= s3.listen= s3.domains= s3.website_listen= s3.website_domains= s3.master_key_file= s3.webhooks= s3.webhook_backlog= s3.webhook_timeout= s3.processes= oidc.providers= oidc.s3_rules= oidc.console_rules= oidc.console_url= alerts.webhooks= alerts.command= alerts.delay= alerts.repeat= log.level= log.format= log.access='
