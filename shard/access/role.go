package access

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/limits"
)

// maxPrefixBytes equals the key size limit, because a longer prefix could match no key.
const maxPrefixBytes = limits.MaxKeyBytes

// builtInRoles exist in every cluster and have one grant each.
var builtInRoles = map[string]kvdpb.Grant_Kind{
	"view":    kvdpb.Grant_KIND_VIEW,
	"operate": kvdpb.Grant_KIND_OPERATE,
	"admin":   kvdpb.Grant_KIND_ADMIN,
	"backup":  kvdpb.Grant_KIND_BACKUP,
}

// IsBuiltInRole reports whether a role exists in every cluster and cannot be changed.
func IsBuiltInRole(role string) bool { return builtInRoles[role] != 0 }

func (d *draft) changeRole(change *kvdpb.RoleChange) error {
	if err := checkRoleName(change.GetName()); err != nil {
		return err
	}

	role := &kvdpb.Role{Name: change.Name}
	if old := d.updated.role(change.Name); old != nil {
		role = proto.CloneOf(old)
	} else if len(change.Revoke) > 0 {
		return errNoRole(change.Name)
	} else if err := checkNewName(change.Name); err != nil {
		return fmt.Errorf("role: %w", err)
	}

	for _, g := range change.Revoke {
		if err := revokeGrant(role, g); err != nil {
			return err
		}
	}

	for _, g := range expandZnodes(change.Grant) {
		if err := checkGrant(g); err != nil {
			return err
		}
		if slices.ContainsFunc(role.Grants, func(existing *kvdpb.Grant) bool { return sameGrant(existing, g) }) {
			continue
		}
		role.Grants = append(role.Grants, &kvdpb.Grant{Kind: g.Kind, Prefix: g.Prefix, Exact: g.Exact})
	}

	return d.put(role)
}

// expandZnodes replaces each grant on a znode with the grants on its subtree.
func expandZnodes(grants []*kvdpb.Grant) (expanded []*kvdpb.Grant) {
	for _, g := range grants {
		if subtree := g.SubtreeGrants(); subtree != nil {
			expanded = append(expanded, subtree...)
		} else {
			expanded = append(expanded, g)
		}
	}
	return expanded
}

// revokeGrant removes a grant from a role. For a znode, it removes the grants on its subtree, and also the plain prefix that
// a role stored by 1.4 may have.
func revokeGrant(role *kvdpb.Role, g *kvdpb.Grant) error {
	remove := func(kind kvdpb.Grant_Kind) (found bool) {
		named := &kvdpb.Grant{Kind: kind, Prefix: g.Prefix, Exact: g.Exact}
		count := len(role.Grants)
		for _, part := range append(named.SubtreeGrants(), named) {
			role.Grants = slices.DeleteFunc(role.Grants, func(existing *kvdpb.Grant) bool { return sameGrant(existing, part) })
		}
		return len(role.Grants) < count
	}

	if remove(g.Kind) {
		return nil
	}
	// In roles that were stored before create grants existed, a write grant also represents the create grant.
	if g.Kind == kvdpb.Grant_KIND_CREATE && remove(kvdpb.Grant_KIND_WRITE) {
		return nil
	}
	return fmt.Errorf("role %s has no grant %s: it has %s", role.Name, g.DisplayText(), listNames(grantTexts(role.Grants)))
}

func (d *draft) deleteRole(name string) error {
	if err := checkRoleName(name); err != nil {
		return err
	}
	if d.updated.role(name) == nil {
		return errNoRole(name)
	}
	if users := slices.Collect(d.updated.index.find(userRole, name)); len(users) > 0 {
		return fmt.Errorf("role %s is in use: revoke it from %s first", name, listNames(users))
	}

	d.delete(roleKeyPrefix + name)
	return nil
}

func (d *draft) roleExists(name string) bool {
	return IsBuiltInRole(name) || d.updated.role(name) != nil
}

func checkRoleName(name string) error {
	if IsBuiltInRole(name) {
		return fmt.Errorf("role %s is built in and cannot be changed: choose another name", name)
	}
	if err := secure.CheckName(name); err != nil {
		return fmt.Errorf("role: %w", err)
	}
	return nil
}

// checkNewName rejects commas, because flags such as --role A,B take lists of names. Existing names may contain them.
func checkNewName(name string) error {
	if strings.Contains(name, ",") {
		return fmt.Errorf("name %q contains a comma, which is the list separator: choose a name without one", name)
	}
	return nil
}

func errNoRole(name string) error {
	return fmt.Errorf("there is no role %.100q: create it with `kvctl role grant NAME read PREFIX`", name)
}

func checkGrant(g *kvdpb.Grant) error {
	namesKeys := len(g.Prefix) > 0 || g.Exact
	switch {
	case g.Kind == kvdpb.Grant_KIND_UNSPECIFIED || kvdpb.Grant_Kind_name[int32(g.Kind)] == "":
		return fmt.Errorf("this release does not support grants of kind %d", g.Kind)
	case !g.Kind.AppliesToKeys() && namesKeys:
		return fmt.Errorf("%s applies to the whole cluster and takes no prefix", g.Kind.DisplayName())
	case len(g.Prefix) > maxPrefixBytes:
		return fmt.Errorf("the prefix is %d bytes long, but keys are limited to %d", len(g.Prefix), maxPrefixBytes)
	case g.Exact && len(g.Prefix) == 0:
		return errors.New("a grant for a single key needs the key")
	}
	return nil
}

func sameGrant(a, b *kvdpb.Grant) bool {
	return a.Kind == b.Kind && a.Exact == b.Exact && bytes.Equal(a.Prefix, b.Prefix)
}

func grantTexts(grants []*kvdpb.Grant) []string {
	texts := make([]string, len(grants))
	for i, g := range grants {
		texts[i] = g.DisplayText()
	}
	return texts
}
