package kvdpb

import "regexp"

// znodeKey matches the key of a znode. Appending znodeChildrenSuffix gives the key of its children record: see
// docs/internals/formats.md.
var znodeKey = regexp.MustCompile(`^` + regexp.QuoteMeta(ZooKeeperKeyPrefix) + `[^}]+\}n(/|(/[^/]+)+)$`)

const znodeChildrenSuffix = "\x00c"

// SubtreeGrants returns the grants that cover exactly the subtree of a znode: the znode, its children record and its
// descendants. As a prefix, the key of /app would also match /app-billing. It returns nil unless the grant's prefix is the
// key of a znode.
func (x *Grant) SubtreeGrants() []*Grant {
	key := string(x.GetPrefix())
	if x.GetExact() || !znodeKey.MatchString(key) {
		return nil
	}
	if key[len(key)-1] == '/' { // the root has no siblings
		return []*Grant{x}
	}
	return []*Grant{
		{Kind: x.Kind, Prefix: []byte(key), Exact: true},
		{Kind: x.Kind, Prefix: []byte(key + znodeChildrenSuffix), Exact: true},
		{Kind: x.Kind, Prefix: []byte(key + "/")},
	}
}
