package secure

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"hash/crc32"
	"net"
	"strings"

	"github.com/kvd-io/kvd/internal/textfile"
)

const (
	// tokenPrefix is the prefix of all tokens.
	tokenPrefix = "kvd_"
	// TokenRandomLength is the number of random digits after the prefix: the public ID, and then the secret.
	TokenRandomLength = 42
	// TokenChecksumLength is the number of digits that end a token.
	TokenChecksumLength = 4
	// TokenDigits is the alphabet of tokens.
	TokenDigits = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
	// maxTokenFileBytes bounds the size of a token file.
	maxTokenFileBytes = 64 << 10
)

// NewToken returns a random token.
func NewToken() string {
	body := make([]byte, 0, TokenRandomLength)
	b := make([]byte, 1)
	for len(body) < TokenRandomLength {
		// Skip bytes beyond the last multiple of len(TokenDigits), so that all digits are equally likely.
		rand.Read(b)
		if int(b[0]) < 256/len(TokenDigits)*len(TokenDigits) {
			body = append(body, TokenDigits[int(b[0])%len(TokenDigits)])
		}
	}
	return tokenPrefix + string(body) + TokenChecksum(string(body))
}

// TokenChecksum returns the checksum of a token's random digits.
func TokenChecksum(body string) string {
	sum := crc32.ChecksumIEEE([]byte(body))
	text := make([]byte, TokenChecksumLength)
	for i := range text {
		text[i] = TokenDigits[sum%uint32(len(TokenDigits))]
		sum /= uint32(len(TokenDigits))
	}
	return string(text)
}

// IsLoopback reports whether an address (HOST:PORT) is a loopback IP address, to which a token may be sent without TLS. Names
// do not count, because they may resolve to another host.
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

	isSeparator := func(r rune) bool { return r != '_' && !strings.ContainsRune(TokenDigits, r) }
	token := ""
	for field := range bytes.FieldsFuncSeq(data, isSeparator) {
		word := string(field)
		if !strings.HasPrefix(word, tokenPrefix) {
			continue
		}
		if token != "" && token != word {
			return "", fmt.Errorf("token file %s contains several tokens: keep only one", file)
		}
		token = word
	}

	if token == "" {
		return "", fmt.Errorf("token file %s contains no token (%s...): "+
			"it must hold the output of 'kvctl user add NAME --token' or 'kvctl token generate'", file, tokenPrefix)
	}
	return token, nil
}
