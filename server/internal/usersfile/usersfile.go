// Package usersfile parses the file passed to 'kvd start --initial-users'.
package usersfile

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/textfile"
	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/shard/access"
)

// maxFileBytes keeps the records small enough for one log entry.
const maxFileBytes = 256 << 10

type document struct {
	Users map[string]user `yaml:"users"`
	// Roles maps each role to its key prefixes or queue names, by permission.
	Roles map[string]map[string][]target `yaml:"roles"`
}

// target is a prefix, =KEY or a queue name. The form {raw: PREFIX} allows a prefix that kvdpb.CheckPrefix rejects.
type target struct {
	name  string
	isRaw bool
}

// UnmarshalYAML implements yaml.Unmarshaler.
func (t *target) UnmarshalYAML(node *yaml.Node) error {
	if node.Kind != yaml.MappingNode {
		return node.Decode(&t.name)
	}

	var fields map[string]*string
	if node.Decode(&fields) != nil || len(fields) != 1 || fields["raw"] == nil {
		return fmt.Errorf("line %d: expected a prefix or {raw: PREFIX}; quote a prefix that begins with {", node.Line)
	}
	t.name = *fields["raw"]
	t.isRaw = true
	return nil
}

type user struct {
	Roles []string `yaml:"roles"`
	// TokenFile is a node, because a string would not distinguish an empty value from an absent field.
	TokenFile    yaml.Node `yaml:"token-file"`
	Certificates []string  `yaml:"certificates"`
}

// Read returns the users and roles in a file. Token files are relative to its directory.
func Read(path string, awaitRestore bool, now time.Time) (access.Initial, error) {
	text, err := textfile.ReadText(path, maxFileBytes)
	if err != nil {
		return access.Initial{}, err
	}

	readToken := func(name string) (string, error) {
		if !filepath.IsAbs(name) {
			name = filepath.Join(filepath.Dir(path), name)
		}
		return secure.ReadToken(name)
	}
	changes, err := parse(text, readToken)
	if err != nil {
		return access.Initial{}, fmt.Errorf("%s: %w", path, err)
	}
	return access.NewInitial(changes, awaitRestore, now)
}

// parse returns the changes that create the roles and users, sorted so that all nodes get the same list.
func parse(text []byte, readToken func(file string) (string, error)) (changes []*kvdpb.AccessChange, _ error) {
	doc, err := decode(text)
	if err != nil {
		return nil, err
	}

	for _, name := range slices.Sorted(maps.Keys(doc.Roles)) {
		grants, err := parseGrants(doc.Roles[name])
		if err != nil {
			return nil, fmt.Errorf("role %q: %w", name, err)
		}
		role := &kvdpb.RoleChange{Name: name, Grant: grants}
		changes = append(changes, &kvdpb.AccessChange{What: &kvdpb.AccessChange_Role{Role: role}})
	}

	for _, name := range slices.Sorted(maps.Keys(doc.Users)) {
		u := doc.Users[name]
		change := &kvdpb.UserChange{
			Name:            name,
			Create:          true,
			AddRoles:        u.Roles,
			AddCertificates: u.Certificates,
		}

		var file string
		switch {
		case u.TokenFile.IsZero():
		case u.TokenFile.Decode(&file) != nil:
			return nil, fmt.Errorf("user %q: token-file on line %d is not a path: name a file, or remove the field", name, u.TokenFile.Line)
		case file == "":
			return nil, fmt.Errorf("user %q: token-file is empty: name a file, or remove the field", name)
		default:
			token, err := readToken(file)
			if err != nil {
				return nil, fmt.Errorf("user %q: %w", name, err)
			}
			change.Token, err = access.TokenRecord(token)
			if err != nil {
				return nil, fmt.Errorf("user %q: %s: %w", name, file, err)
			}
			hasSameToken := func(c *kvdpb.AccessChange) bool { return c.GetUser().GetToken().GetId() == change.Token.Id }
			if slices.ContainsFunc(changes, hasSameToken) {
				return nil, fmt.Errorf("user %q has the token of another user: generate one for each", name)
			}
		}
		changes = append(changes, &kvdpb.AccessChange{What: &kvdpb.AccessChange_User{User: change}})
	}
	return changes, nil
}

// decode returns the only YAML document that is not empty.
func decode(text []byte) (doc document, _ error) {
	// Check this first, because other errors quote the file.
	if id, found := access.FindTokenID(text); found {
		return doc, fmt.Errorf("found token %s: put it in a file of its own, and set token-file to that path", id)
	}

	decoder := yaml.NewDecoder(bytes.NewReader(text))
	decoder.KnownFields(true)
	for {
		var next *document
		err := decoder.Decode(&next)
		switch {
		case errors.Is(err, io.EOF):
			return doc, nil
		case err != nil:
			return doc, fmt.Errorf("%w: see docs/operations/security.md#initial-users", err)
		case next == nil:
			// Skip empty documents.
		case len(doc.Users)+len(doc.Roles) > 0:
			return doc, errors.New("unexpected second document: put all users and roles in one YAML document")
		default:
			doc = *next
		}
	}
}

// parseGrants converts the prefixes and queue names of a role to grants. A leading "=" selects one exact key.
func parseGrants(prefixes map[string][]target) (grants []*kvdpb.Grant, _ error) {
	for _, permission := range slices.Sorted(maps.Keys(prefixes)) {
		if lower := strings.ToLower(permission); kvdpb.IsQueuePermission(lower) {
			for _, queue := range prefixes[permission] {
				if queue.name == "" {
					return nil, fmt.Errorf("%s has an empty name: list each queue by name", permission)
				}
				grants = append(grants, kvdpb.QueueGrants(lower, queue.name)...)
			}
			continue
		}

		kind := kvdpb.Grant_Kind(kvdpb.Grant_Kind_value["KIND_"+strings.ToUpper(permission)])
		if !kind.AppliesToKeys() {
			return nil, fmt.Errorf("unknown permission %q: use read, write, create, lock, audit, queue, queue-push or queue-delay", permission)
		}
		for _, prefix := range prefixes[permission] {
			key, exact := strings.CutPrefix(prefix.name, "=")
			grant := &kvdpb.Grant{Kind: kind, Prefix: []byte(key), Exact: exact}
			if err := grant.CheckPrefix(); err != nil && !prefix.isRaw {
				return nil, fmt.Errorf("%w; if that is intended, write {raw: %q}", err, key)
			}
			grants = append(grants, grant)
		}
	}
	return grants, nil
}
