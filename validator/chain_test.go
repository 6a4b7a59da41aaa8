package main

import (
	"bytes"
	"crypto/ecdsa"
	"encoding/json"
	"slices"
	"testing"
	"time"

	abci "github.com/cometbft/cometbft/abci/types"
	"github.com/cometbft/cometbft/crypto/ed25519"
	"github.com/ethereum/go-ethereum/accounts/abi"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/crypto"
	"github.com/ethereum/go-ethereum/rlp"
)

// actor has the keys of a site, or of any other sender.
type actor struct {
	secret *ecdsa.PrivateKey
	node   ed25519.PrivKey
}

func newActor(seed int) actor {
	secret := crypto.Keccak256([]byte{byte(seed), byte(seed >> 8)})
	return actor{must(crypto.ToECDSA(secret)), ed25519.GenPrivKeyFromSecret(secret)}
}

func (a actor) account() common.Address { return crypto.PubkeyToAddress(a.secret.PublicKey) }
func (a actor) key() common.Hash        { return common.Hash(a.node.PubKey().Bytes()) }

var north, south, east, west, fifth = newActor(0), newActor(1), newActor(2), newActor(3), newActor(4)

// testChain is the app with the real go-ethereum. The test plays CometBFT, and north is the founder.
type testChain struct {
	*app
	t          *testing.T
	validators map[common.Hash]bool // As CometBFT knows them.
}

func newTestChain(t *testing.T) *testChain {
	stack, backend := newEthereum(t.TempDir(), genesis{north.account(), north.key()}, 0)
	t.Cleanup(func() { stack.Close() })
	t.Cleanup(backend.BlockChain().Stop)
	c := &testChain{newApp(backend, nil), t, map[common.Hash]bool{}}
	c.apply(must(c.InitChain(t.Context(), nil)).Validators)
	return c
}

func (c *testChain) apply(updates []abci.ValidatorUpdate) {
	for _, update := range updates {
		if key := common.Hash(update.PubKey.GetEd25519()); update.Power == 0 {
			delete(c.validators, key)
		} else {
			c.validators[key] = true
		}
	}
}

func (c *testChain) entry(sender, via actor, data types.TxData) *entry {
	tx := types.MustSignNewTx(sender.secret, c.pool.signer, data)
	return &entry{Tx: tx, Sponsor: sponsor(via.node, tx)}
}

func (c *testChain) send(sender, via actor, data types.TxData) (bool, error) {
	return c.pool.add(must(rlp.EncodeToBytes(c.entry(sender, via, data))))
}

func encode(p *proposal) [][]byte { return [][]byte{must(rlp.EncodeToBytes(p))} }

func (c *testChain) accepts(entries [][]byte) bool {
	request := &abci.RequestProcessProposal{Height: c.tip.Load().header.Number.Int64() + 1, Txs: entries}
	return must(c.ProcessProposal(c.t.Context(), request)).IsAccepted()
}

// mine decides a block of the waiting transactions, some seconds after its parent.
func (c *testChain) mine(seconds uint64) *types.Block {
	at := c.tip.Load().header.Time + seconds
	entries, debts := c.pool.take(at)
	p := must(c.build(at, entries, debts))
	c.apply(must(c.FinalizeBlock(c.t.Context(), &abci.RequestFinalizeBlock{Txs: encode(p)})).ValidatorUpdates)
	must(c.Commit(c.t.Context(), nil))
	return p.Block
}

// call runs a function of Validators.sol in a new block, and reports whether it succeeded.
func (c *testChain) call(sender, via actor, function string, argument any) bool {
	var contract struct{ ABI json.RawMessage }
	check(json.Unmarshal(compiledContract, &contract))
	data := must(must(abi.JSON(bytes.NewReader(contract.ABI))).Pack(function, argument))
	nonce := c.pool.nextNonce(sender.account())
	if _, err := c.send(sender, via, &types.LegacyTx{Nonce: nonce, To: &contractAddress, Gas: 9_750_000, Data: data}); err != nil {
		return false
	}
	return c.eth.BlockChain().GetReceiptsByHash(c.mine(1).Hash())[0].Status == types.ReceiptStatusSuccessful
}

func accountsOf(sites ...actor) (accounts []common.Address) {
	for _, site := range sites {
		accounts = append(accounts, site.account())
	}
	return slices.SortedFunc(slices.Values(accounts), common.Address.Cmp)
}

func (c *testChain) vote(accounts []common.Address, voters ...actor) {
	c.t.Helper()
	for _, voter := range voters {
		expect(c.t, "the vote succeeds", c.call(voter, voter, "vote", accounts), true)
	}
}

func (c *testChain) register(sites ...actor) {
	c.t.Helper()
	for _, site := range sites {
		expect(c.t, "the registration succeeds", c.call(site, site, "register", site.key()), true)
	}
}

func expect[T comparable](t *testing.T, subject string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s: got %v, want %v", subject, got, want)
	}
}

func now() uint64 { return uint64(time.Now().Unix()) }
