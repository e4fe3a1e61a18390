package security

import (
	"regexp"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/concurrency"
	"github.com/kvd-io/kvd/cmd/kvctl/internal/cli"
	"github.com/kvd-io/kvd/internal/suggest"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// rightsHelp explains the arguments RIGHTS in the help of the role commands.
const rightsHelp = "RIGHTS are pairs of a permission and a prefix P. Use =KEY for a single key, and \"\" for all keys:\n" +
	"  read P        read and watch keys\n" +
	"  write P       put and delete keys, which also reveals whether a key exists\n" +
	"  create P      put keys that do not exist yet, without changing others\n" +
	"  lock P        acquire and list locks\n" +
	"  audit P       record all calls for these keys in the audit log\n" +
	"  queue NAME    push to and pop from a queue; queue-push NAME allows only to push\n" +
	"These permissions are for the whole cluster, and have no prefix:\n" +
	"  view          see status and metrics\n" +
	"  operate       view, and manage nodes, shards, policy, quotas, compaction, checks, and leases and locks of others\n" +
	"  admin         operate, read and write all keys, and manage users, roles and TLS\n" +
	"  backup        read all keys, roles and users"

// queueRights maps the permissions for queues to the rights on their keys.
var queueRights = map[string]func(name string) []client.Right{
	"queue": func(name string) []client.Right {
		keys := concurrency.QueuePrefix(name)
		return []client.Right{{Kind: "read", Prefix: keys}, {Kind: "write", Prefix: keys}}
	},
	"queue-push": func(name string) []client.Right {
		writes, reads := concurrency.PushKeys(name)
		return []client.Right{{Kind: "read", Prefix: reads}, {Kind: "create", Prefix: writes}}
	},
}

// parseRights parses arguments such as "read,write shop/ lock shop/ view".
func parseRights(words []string) (rights []client.Right, err error) {
	for len(words) > 0 {
		kinds := strings.Split(words[0], ",")
		words = words[1:]
		takesName := func(kind string) bool { return queueRights[kind] != nil || (client.Right{Kind: kind}).OnKeys() }
		for _, kind := range kinds {
			switch {
			case queueRights[kind] == nil && !(client.Right{Kind: kind}).Known():
				return nil, unknownRight(kind)
			case takesName(kind) != takesName(kinds[0]):
				return nil, cli.Usagef("%s: %s needs a prefix but %s has none: give them as separate arguments", strings.Join(kinds, ","), kind, kinds[0])
			}
		}
		name := ""
		if takesName(kinds[0]) {
			if len(words) == 0 {
				return nil, cli.Usagef("%s needs a prefix, =KEY, or \"\" for all keys", strings.Join(kinds, ","))
			}
			name, words = words[0], words[1:]
		}
		for _, kind := range kinds {
			if queue := queueRights[kind]; queue != nil {
				if name == "" {
					return nil, cli.Usagef("%s needs the name of a queue", kind)
				}
				rights = append(rights, queue(name)...)
				continue
			}
			key, exact := strings.CutPrefix(name, "=")
			rights = append(rights, client.Right{Kind: kind, Prefix: key, Exact: exact})
		}
	}
	return rights, nil
}

// znodeKey matches the key of a znode, and znodeChildrenSuffix ends that of the record about its children: see docs/internals/formats.md.
var znodeKey = regexp.MustCompile(`^` + regexp.QuoteMeta(kvdpb.ZooKeeperKeyPrefix) + `[^}]+\}n(/|(/[^/]+)+)$`)

const znodeChildrenSuffix = "\x00c"

// expandSubtrees replaces each permission on the key of a znode with those on exactly its subtree. They are ordinary grants,
// which nodes of all releases enforce.
func expandSubtrees(rights []client.Right) ([]client.Right, error) {
	var expanded []client.Right
	for _, r := range rights {
		if r.Exact || !znodeKey.MatchString(r.Prefix) {
			return nil, cli.Usagef("--subtree needs the key of a znode without a trailing slash, such as '{zookeeper/default}n/app': got %s", r)
		}
		if strings.HasSuffix(r.Prefix, "/") { // the root has no siblings
			expanded = append(expanded, r)
			continue
		}
		expanded = append(expanded, client.Right{Kind: r.Kind, Prefix: r.Prefix, Exact: true},
			client.Right{Kind: r.Kind, Prefix: r.Prefix + znodeChildrenSuffix, Exact: true}, client.Right{Kind: r.Kind, Prefix: r.Prefix + "/"})
	}
	return expanded, nil
}

func unknownRight(kind string) error {
	names := []string{"read", "write", "create", "lock", "audit", "queue", "queue-push", "view", "operate", "admin", "backup"}
	if slices.Contains([]string{"readwrite", "rw"}, kind) { // as in etcdctl
		return cli.Usagef("there is no right %q: want read,write", kind)
	}
	return &cli.UsageError{Err: suggest.AddSimilarName(cli.Usagef("there is no right %q: they are %s", kind, strings.Join(names, ", ")), kind, names)}
}
