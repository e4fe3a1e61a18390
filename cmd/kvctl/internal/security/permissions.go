package security

import (
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/suggest"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// permissionsHelp explains the PERMISSIONS arguments in the help of the role commands.
const permissionsHelp = "Key permissions apply to a prefix P. Use =KEY for a single key:\n\n" +
	"  read P      read and watch keys\n" +
	"  write P     put and delete keys (also reveals whether a key exists)\n" +
	"  create P    create new keys, but not modify existing ones\n" +
	"  lock P      acquire and list locks\n" +
	"  audit P     record all requests for these keys in the audit log\n" +
	"  queue NAME  push to and pop from a queue; use queue-push NAME for push-only access, plus queue-delay NAME for delays\n\n" +
	"P ends in a separator such as /. To grant \"\" for all keys, or tenant1, which also matches tenant10/, add --raw-prefix.\n" +
	"If P is the key of a ZooKeeper znode, the permission covers its subtree: /app includes /app/a, but not /app-billing.\n\n" +
	"Cluster-wide permissions do not take a prefix:\n\n" +
	"  view        view status and metrics\n" +
	"  operate     everything in view, plus manage nodes, shards, policy, quotas, compaction, checks, and other users'\n" +
	"              leases and locks\n" +
	"  admin       everything in operate, plus read and write all keys and manage users, roles and TLS\n" +
	"  backup      read all keys, roles and users"

// takesName reports whether a kind of permission is followed by a prefix, key or queue name.
func takesName(kind string) bool {
	return kvdpb.IsQueuePermission(kind) || (client.Permission{Kind: kind}).OnKeys()
}

// checkKinds verifies that all kinds are known, and that either all or none of them take a name.
func checkKinds(kinds []string) error {
	for _, kind := range kinds {
		switch {
		case !kvdpb.IsQueuePermission(kind) && !(client.Permission{Kind: kind}).Known():
			return unknownPermission(kind)
		case takesName(kind) != takesName(kinds[0]):
			return cli.Usagef("%s: only one of %s and %s takes a prefix: pass them as separate arguments",
				strings.Join(kinds, ","), kind, kinds[0])
		}
	}
	return nil
}

// parsePermissions parses groups of comma-separated kinds, each followed by a name if the kinds take one. For example,
// "read,write shop/ view" yields three permissions: read shop/, write shop/ and view.
func parsePermissions(words []string) (permissions []client.Permission, err error) {
	for len(words) > 0 {
		kinds := strings.Split(words[0], ",")
		words = words[1:]
		if err := checkKinds(kinds); err != nil {
			return nil, err
		}

		name := ""
		if takesName(kinds[0]) {
			if len(words) == 0 {
				return nil, cli.Usagef("%s requires a prefix or =KEY", strings.Join(kinds, ","))
			}
			name, words = words[0], words[1:]
		}

		for _, kind := range kinds {
			if kvdpb.IsQueuePermission(kind) {
				if name == "" {
					return nil, cli.Usagef("%s requires a queue name", kind)
				}
				for _, g := range kvdpb.QueueGrants(kind, name) {
					permissions = append(permissions, client.Permission{Kind: g.Kind.DisplayName(), Prefix: string(g.Prefix)})
				}
				continue
			}
			key, exact := strings.CutPrefix(name, "=")
			permissions = append(permissions, client.Permission{Kind: kind, Prefix: key, Exact: exact})
		}
	}
	return permissions, nil
}

// subtreeOf returns the permissions that cover exactly the subtree of a znode, or nil if p is not on the key of a znode.
func subtreeOf(p client.Permission) (subtree []client.Permission) {
	grant := &kvdpb.Grant{Prefix: []byte(p.Prefix), Exact: p.Exact}
	for _, g := range grant.SubtreeGrants() {
		subtree = append(subtree, client.Permission{Kind: p.Kind, Prefix: string(g.Prefix), Exact: g.Exact})
	}
	return subtree
}

// expandSubtrees replaces each permission on a znode with those on its subtree. The cluster does so for a grant too,
// but the summary has to list them. If onlyZnodes is set, any other permission is an error.
func expandSubtrees(permissions []client.Permission, onlyZnodes bool) ([]client.Permission, error) {
	var expanded []client.Permission
	for _, p := range permissions {
		switch subtree := subtreeOf(p); {
		case subtree != nil:
			expanded = append(expanded, subtree...)
		case onlyZnodes:
			return nil, cli.Usagef("--subtree requires a znode key without a trailing slash, such as '{zookeeper/default}n/app': got %s", p)
		default:
			expanded = append(expanded, p)
		}
	}
	return expanded, nil
}

func unknownPermission(kind string) error {
	names := []string{
		"read", "write", "create", "lock", "audit", "queue", "queue-push", "queue-delay",
		"view", "operate", "admin", "backup",
	}
	if slices.Contains([]string{"readwrite", "rw"}, kind) { // as in etcdctl
		return cli.Usagef("unknown permission %q: use read,write", kind)
	}
	err := cli.Usagef("unknown permission %q: must be one of %s", kind, strings.Join(names, ", "))
	return &cli.UsageError{Err: suggest.AddSimilarName(err, kind, names)}
}
