package access

import (
	"slices"
	"strings"
	"sync"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// compiledRoles caches the permissions of sets of roles. Users with the same roles share an entry, and it remains valid in
// later revisions until one of the roles or the read-only mode changes.
type compiledRoles struct {
	mu    sync.Mutex
	bySet map[string]*compiledSet // by the sorted names of the roles
}

// compiledSet is a set of permissions, with all that they were compiled from.
type compiledSet struct {
	roles       []*kvdpb.Role // nil elements for roles without a record
	readOnly    bool
	demoted     bool
	permissions func() *permissions
}

// permissionsOf returns the permissions of a user who has the given roles in r.
func (c *compiledRoles) permissionsOf(r *Records, names []string) *permissions {
	sorted := slices.Sorted(slices.Values(names))
	want := &compiledSet{readOnly: r.State.GetReadOnly(), demoted: r.State.GetDemoted()}
	for _, name := range sorted {
		want.roles = append(want.roles, r.role(name))
	}
	want.permissions = sync.OnceValue(func() *permissions { return want.compile(sorted) })

	return c.share(strings.Join(sorted, "/"), want).permissions()
}

// share returns the cached set if it equals want. Otherwise, want replaces it.
func (c *compiledRoles) share(key string, want *compiledSet) *compiledSet {
	c.mu.Lock()
	defer c.mu.Unlock()

	if have := c.bySet[key]; have != nil {
		sameMode := have.readOnly == want.readOnly && have.demoted == want.demoted
		if sameMode && slices.Equal(have.roles, want.roles) {
			return have
		}
	}

	// Sets that no user has any more must not accumulate.
	if c.bySet == nil || len(c.bySet) > MaxUsers {
		c.bySet = make(map[string]*compiledSet)
	}
	c.bySet[key] = want
	return want
}

// compile returns the permissions of the set. names are the names of s.roles.
func (s *compiledSet) compile(names []string) *permissions {
	var grants []*kvdpb.Grant
	for i, name := range names {
		if kind, ok := builtInRoles[name]; ok {
			grants = append(grants, &kvdpb.Grant{Kind: kind})
		} else {
			grants = append(grants, s.roles[i].GetGrants()...)
		}
	}

	p := compilePermissions(grants, s.readOnly || s.demoted)
	if s.demoted {
		p.keysByKind[kvdpb.Grant_KIND_WRITE] = nil
		p.keysByKind[kvdpb.Grant_KIND_LOCK] = nil
	}
	return p
}
