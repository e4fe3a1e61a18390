package secure

import (
	"bytes"
	"fmt"
	"net"
	"strings"

	"github.com/kvd-io/kvd/internal/textfile"
)

const (
	// tokenPrefix is the prefix of all tokens.
	tokenPrefix = "kvd_"
	// maxTokenFileBytes bounds the size of a token file.
	maxTokenFileBytes = 64 << 10
)

// IsLoopback reports whether an address (HOST:PORT) is a loopback IP address, to which a token may be sent without TLS. Names
// do not count, because they may resolve to another machine.
func IsLoopback(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	ip := net.ParseIP(host)
	return err == nil && ip != nil && ip.IsLoopback()
}

// ReadToken returns the token in a file. It ignores all other text, so that a file may contain the complete output of a
// kvctl command that prints a token.
func ReadToken(file string) (string, error) {
	data, err := textfile.ReadText(file, maxTokenFileBytes)
	if err != nil {
		return "", fmt.Errorf("token file: %w", err)
	}
	token := ""
	for word := range bytes.FieldsFuncSeq(data, func(r rune) bool {
		return r != '_' && (r < '0' || r > '9') && (r < 'A' || r > 'Z') && (r < 'a' || r > 'z')
	}) {
		switch word := string(word); {
		case !strings.HasPrefix(word, tokenPrefix):
		case token != "" && token != word:
			return "", fmt.Errorf("token file %s contains several tokens: keep only one", file)
		default:
			token = word
		}
	}
	if token == "" {
		return "", fmt.Errorf("token file %s contains no token (%s...): it must hold the output of 'kvctl user add NAME --token'",
			file, tokenPrefix)
	}
	return token, nil
}
