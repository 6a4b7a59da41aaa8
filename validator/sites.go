package main

import (
	"bytes"
	"math/big"
	"slices"

	abci "github.com/cometbft/cometbft/abci/types"
	"github.com/ethereum/go-ethereum/common"
	"github.com/ethereum/go-ethereum/core/state"
	"github.com/ethereum/go-ethereum/core/types"
	"github.com/ethereum/go-ethereum/crypto"
)

// votingPower is the same for all validators. It is not 1, because CometBFT rounds when it divides the total: each of
// four validators would seem to hold a third, and would start to vote before it has caught up.
const votingPower = 1000

var contractAddress = common.HexToAddress("0x0000000000000000000000000000000000001000")

var registerSelector = crypto.Keccak256([]byte("register(bytes32)"))[:4]

// isRegistration reports a call of `register`. The contract cannot check that the caller has the key, so the node does.
func isRegistration(tx *types.Transaction) bool {
	return tx.To() != nil && *tx.To() == contractAddress && bytes.HasPrefix(tx.Data(), registerSelector)
}

// site is an entry of the array `sites` in Validators.sol.
type site struct {
	Account   common.Address `json:"account"`
	Validates bool           `json:"validates"`
	Key       common.Hash    `json:"key"`
}

// A site takes two storage slots. Solidity packs `validates` into the first one, in the byte before the account.
const validatesByte = common.HashLength - common.AddressLength - 1

func siteSlot(index, field int) common.Hash {
	first := crypto.Keccak256Hash(make([]byte, 32)).Big()
	return common.BigToHash(first.Add(first, big.NewInt(int64(2*index+field))))
}

func readSites(db *state.StateDB) (sites []site) {
	for index := range int(db.GetState(contractAddress, common.Hash{}).Big().Int64()) {
		packed, key := db.GetState(contractAddress, siteSlot(index, 0)), db.GetState(contractAddress, siteSlot(index, 1))
		sites = append(sites, site{common.BytesToAddress(packed[:]), packed[validatesByte] != 0, key})
	}
	check(db.Error()) // A failed read returns zeros.
	return sites
}

// founderStorage returns the contract's storage with the founder as the only site and validator.
func founderStorage(account common.Address, key common.Hash) map[common.Hash]common.Hash {
	packed := common.BytesToHash(account[:])
	packed[validatesByte] = 1
	return map[common.Hash]common.Hash{{}: common.BigToHash(common.Big1), siteSlot(0, 0): packed, siteSlot(0, 1): key}
}

func validatorKeys(sites []site) (keys []common.Hash) {
	for _, site := range sites {
		if site.Validates {
			keys = append(keys, site.Key)
		}
	}
	return keys
}

func validatorUpdates(before, after []site) (updates []abci.ValidatorUpdate) {
	previous, next := validatorKeys(before), validatorKeys(after)
	for _, key := range previous {
		if !slices.Contains(next, key) {
			updates = append(updates, abci.Ed25519ValidatorUpdate(key.Bytes(), 0))
		}
	}
	for _, key := range next {
		if !slices.Contains(previous, key) {
			updates = append(updates, abci.Ed25519ValidatorUpdate(key.Bytes(), votingPower))
		}
	}
	return updates
}
