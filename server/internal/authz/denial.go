package authz

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/internal/shell"
	"github.com/kvd-io/kvd/proto/keykind"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
	"github.com/kvd-io/kvd/server/keys"
	"github.com/kvd-io/kvd/shard/access"
)

// This file builds the errors for denied requests. Each states what the caller attempted, which permissions it has, and
// the command that an administrator can run to grant the rest. None of that is secret from the caller.

// adminAdvice introduces the command that grants the missing permission.
const adminAdvice = ". An administrator can run: "

// newLoginRequiredError returns the error for a caller with missing or invalid credentials. The message begins with
// prefix, which names the denied request and may be empty.
func (c *Caller) newLoginRequiredError(prefix string) *apierr.Error {
	if c.loginErr != nil {
		return c.loginErr
	}
	return apierr.Errorf(kvdpb.Reason_REASON_UNAUTHENTICATED,
		"%sthis cluster requires authentication: use --token-file, KVCTL_TOKEN or a context", prefix)
}

// newDenial returns the error for a caller who lacks a permission on some keys or locks of a range. description names the
// range. grant is the permission that would allow the request: a prefix, or =KEY. It is empty if no single grant would, in
// which case the caller has to request a smaller range.
func (c *Caller) newDenial(kind kvdpb.Grant_Kind, start, end []byte, description, grant string) *apierr.Error {
	if c.loginErr != nil {
		return c.loginErr
	}

	description = fmt.Sprintf("%s may not %s %s", c.user.Name, kind.DisplayName(), description)
	if c.user == c.rules.Anonymous() {
		return c.newLoginRequiredError(description + ": ")
	}
	if c.rules.Demoted() && kind != kvdpb.Grant_KIND_READ {
		return apierr.Errorf(kvdpb.Reason_REASON_DENIED,
			"%s: the cluster is read-only because its standby was promoted: write to that cluster", description)
	}
	if c.rules.ReadOnly() && kind != kvdpb.Grant_KIND_READ {
		return apierr.Errorf(kvdpb.Reason_REASON_DENIED, "%s: the cluster is read-only except for administrators", description)
	}

	description += ": the user has " + c.user.DescribeGrants(kind, start, end)
	name := strings.TrimPrefix(grant, "=")
	isPrefix := name == grant
	// A prefix that ends within a tag would cover many tags.
	endsInTag := isPrefix && strings.LastIndexByte(name, '{') > strings.LastIndexByte(name, '}')
	switch {
	case keykind.Of([]byte(name), 0 /* lease */) == keykind.ConsulSecret:
		return apierr.Errorf(kvdpb.Reason_REASON_DENIED,
			"%s. The nodes store a secret there: do not grant this permission to anyone", description)
	case grant == "" || endsInTag:
		return apierr.Errorf(kvdpb.Reason_REASON_DENIED, "%s. Specify a prefix that an administrator can grant access to", description)
	}

	command := c.grantCommand(keykind.GrantArgs(kind, grant))
	return apierr.Errorf(kvdpb.Reason_REASON_DENIED, "%s%s%s", description, adminAdvice, command)
}

func (c *Caller) newKeyDenial(kind kvdpb.Grant_Kind, key []byte) *apierr.Error {
	end := append(slices.Clip(key), 0)
	return c.newDenial(kind, key, end, strconv.Quote(string(key)), keykind.SmallestGrant(string(key)))
}

func (c *Caller) newRangeDenial(kind kvdpb.Grant_Kind, start, end []byte) *apierr.Error {
	switch {
	case keys.IsSingleKey(start, end):
		return c.newKeyDenial(kind, start)
	case len(start) == 0 && len(end) == 0:
		return c.newDenial(kind, start, end, "all keys", "" /* grant */)
	case keys.IsPrefix(start, end):
		return c.newDenial(kind, start, end, fmt.Sprintf("all of %q", start), string(start))
	case len(end) == 0:
		return c.newDenial(kind, start, end, fmt.Sprintf("all keys from %q onward", start), "" /* grant */)
	}

	// Suggest the longest prefix that covers the range.
	n := 0
	for n < min(len(start), len(end)) && start[n] == end[n] {
		n++
	}
	if n < len(start) && keys.IsPrefix(start[:n+1], end) {
		n++ // end is the first key without this prefix
	}
	grant := strings.TrimPrefix(keykind.SmallestGrant(string(start[:n])), "=")
	return c.newDenial(kind, start, end, fmt.Sprintf("all keys from %q to %q", start, end), grant)
}

// newClusterDenial returns the error for a caller who may not view, operate or administrate the cluster.
func (c *Caller) newClusterDenial(kind kvdpb.Grant_Kind) *apierr.Error {
	if c.loginErr != nil {
		return c.loginErr
	}

	description := fmt.Sprintf("%s may not perform this operation: it requires the %s role", c.user.Name, kind.DisplayName())
	if c.user == c.rules.Anonymous() {
		return c.newLoginRequiredError(description + ": ")
	}
	command := shell.Command("kvctl user grant", c.user.Name, kind.DisplayName())
	return apierr.Errorf(kvdpb.Reason_REASON_DENIED, "%s%s%s", description, adminAdvice, command)
}

// grantCommand returns the command that adds a permission to one of the caller's custom roles. If the user has none, the
// command creates a role named after the user.
func (c *Caller) grantCommand(permission, target string) string {
	command := "kvctl role grant"
	if needsRawPrefix(permission, target) {
		command += " --raw-prefix"
	}

	for _, name := range c.user.Roles() {
		if !access.IsBuiltInRole(name) {
			return shell.Command(command, name, permission, target)
		}
	}
	return shell.Command(command+" --user "+shell.Quote(c.user.Name), c.user.Name, permission, target)
}

// needsRawPrefix reports whether 'kvctl role grant' accepts these arguments only with --raw-prefix.
func needsRawPrefix(permission, target string) bool {
	if kvdpb.IsQueuePermission(permission) || strings.HasPrefix(target, "=") {
		return false
	}
	grant := &kvdpb.Grant{Kind: kvdpb.Grant_KIND_READ, Prefix: []byte(target)}
	return grant.CheckPrefix() != nil
}
