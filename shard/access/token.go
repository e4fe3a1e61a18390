package access

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/kvd-io/kvd/internal/secure"
	"github.com/kvd-io/kvd/proto/kvdpb"
)

// ErrLogin says that a token or certificate is invalid, expired or revoked, or that its user is disabled or deleted.
// The error that wraps it says which.
var ErrLogin = errors.New("authentication failed")

// A token consists of the prefix kvd_, a public ID, a secret and a checksum. The prefix lets secret scanners find leaked
// tokens. The checksum distinguishes a mistyped token from a revoked one.
const (
	tokenPrefix = "kvd_"
	idLength    = 10
	secretEnd   = secure.TokenRandomLength // offsets count from the end of the prefix
	tokenLength = secretEnd + secure.TokenChecksumLength
	digits      = secure.TokenDigits
)

const (
	// expiredTokenRetentionMs is how long the record of an expired token is kept. Until it is deleted, a login with
	// the token fails with the date at which it expired.
	expiredTokenRetentionMs = uint64(30 * 24 * time.Hour / time.Millisecond)
	// expiryWarning is how long before its expiry a token counts as expiring. A short-lived token does in the last third of
	// its lifetime, like a certificate.
	expiryWarning = 30 * 24 * time.Hour
	// maxEndsMs is the end of the year 9999, the last one that common date formats can express.
	maxEndsMs = 253_402_300_799_999
)

// NewToken returns a random token, its public id, and the hash that the cluster stores instead of the token.
func NewToken() (text, id string, hash []byte) {
	text = secure.NewToken()
	sum := sha256.Sum256([]byte(text))
	id = text[len(tokenPrefix) : len(tokenPrefix)+idLength]
	return text, id, sum[:]
}

// TokenRecord returns the record to store for an externally generated token.
func TokenRecord(text string) (*kvdpb.Token, error) {
	id, err := parseToken(text)
	if err != nil {
		return nil, errors.New("malformed token: create one with 'kvctl token generate'")
	}
	sum := sha256.Sum256([]byte(text))
	return &kvdpb.Token{Id: id, Hash: sum[:]}, nil
}

// parseToken validates the format of a token, and returns its public ID.
func parseToken(text string) (string, error) {
	body, ok := strings.CutPrefix(text, tokenPrefix)
	wellFormed := ok && len(body) == tokenLength
	if !wellFormed || secure.TokenChecksum(body[:secretEnd]) != body[secretEnd:] {
		return "", fmt.Errorf("%w: malformed token: a token begins with %s and has %d characters",
			ErrLogin, tokenPrefix, len(tokenPrefix)+tokenLength)
	}
	return body[:idLength], nil
}

// FindTokenID returns the id of the first complete token in a text. Callers use it to keep secrets out of records,
// messages and logs.
func FindTokenID(text []byte) (id string, found bool) {
	_, id = findToken(string(text))
	return id, id != ""
}

// RedactTokens replaces each complete token in a text by its public id.
func RedactTokens(text string) string {
	for {
		i, id := findToken(text)
		if id == "" {
			return text
		}
		text = text[:i] + id + text[i+len(tokenPrefix)+tokenLength:]
	}
}

// findToken returns the index and the id of the first complete token in a text. The id is empty if there is none.
func findToken(text string) (i int, id string) {
	const length = len(tokenPrefix) + tokenLength
	for ; i+length <= len(text); i++ {
		if strings.HasPrefix(text[i:], tokenPrefix) {
			if id, err := parseToken(text[i : i+length]); err == nil {
				return i, id
			}
		}
	}
	return 0, ""
}

// expired reports whether a token has expired. A token with an EndsMs of 0 never does.
func expired(t *kvdpb.Token, now time.Time) bool {
	return t.EndsMs != 0 && uint64(now.UnixMilli()) >= t.EndsMs
}

// ExpiringTokens returns the tokens that work now, but not for much longer. The next one to expire comes first.
func (r *Rules) ExpiringTokens(now time.Time) (tokens []*kvdpb.Token) {
	for id := range r.records.index.tokensEndingBefore(uint64(now.Add(expiryWarning).UnixMilli())) {
		t := r.records.token(id)
		if expired(t, now) || r.records.user(t.User).GetDisabled() {
			continue
		}

		remainingMs := int64(t.EndsMs) - now.UnixMilli()
		lifetimeMs := int64(t.EndsMs) - int64(t.CreatedMs)
		if remainingMs < lifetimeMs/3 {
			tokens = append(tokens, t)
		}
	}
	return tokens
}

// isTokenID reports whether a text has the form of a token's id.
func isTokenID(text string) bool {
	return len(text) == idLength && strings.Trim(text, digits) == ""
}

func (d *draft) addToken(user string, token *kvdpb.Token) error {
	owner := d.updated.user(user)
	now := uint64(d.now.UnixMilli())
	switch {
	case owner == nil:
		return errNoUser(user)
	case user == Anonymous:
		return fmt.Errorf("user %s represents unauthenticated clients and cannot have a token", Anonymous)
	case token.User != "" && token.User != user:
		return fmt.Errorf("the token for user %s names another user", user)
	case !isTokenID(token.Id) || len(token.Hash) != sha256.Size:
		return errors.New("the token has no id and hash, which the node should have added")
	case d.updated.token(token.Id) != nil:
		return fmt.Errorf("token %s already exists: try again", token.Id)
	case token.EndsMs != 0 && token.EndsMs <= now:
		return errors.New("the token's expiry is in the past: choose a later one, and check the nodes' clocks")
	case token.EndsMs > maxEndsMs:
		return errors.New("the token would expire after the year 9999: omit the expiry")
	case len(token.Note) > MaxNoteBytes:
		return fmt.Errorf("the note is %d bytes, more than the limit of %d", len(token.Note), MaxNoteBytes)
	case !utf8.ValidString(token.Note) || strings.ContainsFunc(token.Note, func(r rune) bool { return !unicode.IsPrint(r) }):
		return errors.New("the note contains unprintable characters")
	}

	if owner.Disabled {
		d.notes = append(d.notes, fmt.Sprintf("user %s is disabled, so none of its tokens work", user))
	}

	// Prune expired tokens, or an application that creates a short-lived token every hour would reach MaxTokens.
	d.deleteTokens(d.updated.index.tokensEndingBefore(now - min(now, expiredTokenRetentionMs)))

	return d.put(&kvdpb.Token{
		Id:        token.Id,
		User:      owner.Name,
		UserId:    owner.Id,
		Hash:      token.Hash,
		EndsMs:    token.EndsMs,
		Note:      token.Note,
		CreatedMs: now,
	})
}

// deleteTokens deletes the tokens with the given ids, and returns their number.
func (d *draft) deleteTokens(ids iter.Seq[string]) int {
	collected := slices.Collect(ids) // deleting changes the index
	for _, id := range collected {
		d.delete(tokenKeyPrefix + id)
	}
	return len(collected)
}

func (d *draft) revokeToken(id string) error {
	// Check the form first: users may pass the whole token by mistake, and the errors below would print the secret.
	if !isTokenID(id) {
		return fmt.Errorf("to revoke a token, specify its ID (%d letters and digits): see `kvctl token list`", idLength)
	}

	if d.updated.token(id) == nil {
		return fmt.Errorf("there is no token %s: see `kvctl token list`", id)
	}
	d.delete(tokenKeyPrefix + id)
	return nil
}
