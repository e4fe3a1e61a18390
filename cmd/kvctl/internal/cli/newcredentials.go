package cli

import (
	"fmt"
	"strings"

	"github.com/kvd-io/kvd/internal/fsync"
	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/internal/secure/ca"
)

// standardUsers are the users that the deployment files expect, with their built-in roles.
var standardUsers = []struct{ name, role string }{
	{"admin", "admin"},
	{"operator", "operate"},
	{"backup", "backup"},
	{"metrics", "view"},
}

// NewCredentials returns the files of a new cluster: the cluster key named keyName, its CA certificate and, if withUsers is set, the
// initial users and their tokens. The key is the last file, so that no node finds it before the others.
func NewCredentials(keyName string, withUsers bool) ([]fsync.File, error) {
	key, certificate, err := ca.NewClusterKey()
	if err != nil {
		return nil, err
	}
	files := []fsync.File{{Name: strings.TrimSuffix(keyName, ".key") + ".crt", Data: certificate, Mode: 0o644}}

	if withUsers {
		users := []byte("# The users of a new cluster. See docs/operations/security.md#initial-users.\nusers:\n")
		for _, user := range standardUsers {
			tokenFile := user.name + ".token"
			users = fmt.Appendf(users, "  %s: {roles: [%s], token-file: %s}\n", user.name, user.role, tokenFile)
			files = append(files, fsync.File{Name: tokenFile, Data: []byte(secure.NewToken() + "\n"), Mode: 0o600})
		}
		files = append(files, fsync.File{Name: ca.UsersFile(keyName), Data: users, Mode: 0o644})
	}
	return append(files, fsync.File{Name: keyName, Data: key, Mode: 0o600}), nil
}
