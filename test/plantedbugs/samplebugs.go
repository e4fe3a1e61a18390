package main

// sampleBugs change a format for its writer and its reader alike, so only data that a release has stored can reveal them.
var sampleBugs = []bug{
	{"backup-key-derived-differently", "The encrypted backups of earlier releases cannot be decrypted.",
		testRun{pkg: "test/integration/releases", pattern: "^TestRestoreEncrypted$", wantMessage: "decrypt"}, []edit{{"internal/archive", `
			+ if BUG { secret = append([]byte("kvd "), secret...) }
			  const aes256KeyBytes = 32`}}},
	{"tokens-hashed-differently", "An upgrade locks out all users who have a token.",
		testRun{pkg: "test/integration/releases", pattern: "^TestUpgrade$", wantMessage: "token .* is unknown"}, []edit{{"shard/access", `
			  sum := sha256.Sum256([]byte(text))
			+ if BUG { sum = sha256.Sum256(sum[:]) }
			  id = text[len(tokenPrefix) : len(tokenPrefix)+idLength]`}, {"shard/access", `
			+ if BUG { sum = sha256.Sum256(sum[:]) }
			  return &kvdpb.Token{Id: id, Hash: sum[:]}, nil`}, {"shard/access", `
			  hash := sha256.Sum256([]byte(text))
			+ if BUG { hash = sha256.Sum256(hash[:]) }`}}},
}
